//! Runs the simulation as a test: it must be deterministic, and no seed may violate an invariant.

mod hunts;

use std::collections::BTreeSet;
use std::process::{Command, Output};

use kvorum_testkit::random::Random;
use kvorum_testkit::{by_stage, repetitions};

fn simulator(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kvorum-sim")).args(arguments).output().expect("the simulator starts")
}

fn assert_passes(output: &Output) {
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{out}{}", String::from_utf8_lossy(&output.stderr));
    eprint!("{out}");
}

fn first_seed() -> String {
    Random::for_run("simulation").1.to_string()
}

#[test]
fn the_same_seed_twice_in_two_processes_gives_the_same_trace() {
    for seed in 1..=by_stage(1, 3) {
        assert_passes(&simulator(&["gate", "--seed", &seed.to_string()]));
    }
}

/// The first 32 seeds draw every workload and every kind of membership change.
#[test]
fn no_seed_breaks_an_invariant() {
    let seeds = repetitions(by_stage("8", "32"), "200");
    assert_passes(&simulator(&["check", "--first", &first_seed(), "--seeds", seeds]));
}

/// These seeds have three servers and one shard.
#[test]
fn two_small_clusters_break_no_invariant_under_faults() {
    assert_passes(&simulator(&["check", "--first", "76", "--seeds", "2"]));
}

/// These runs reach the rare states in which such bugs matter.
#[test]
fn the_runs_that_show_the_seeded_bugs_pass_without_them() {
    let runs: BTreeSet<_> = hunts::all().into_iter().map(|(_, run)| run).collect();
    hunts::two_at_a_time(runs.into_iter(), |run| {
        let seed = run.seed.to_string();
        let mut arguments = vec!["check", "--hunt", "--seeds=1", "--first", &seed];
        arguments.extend(run.flags.iter().map(String::as_str));
        assert_passes(&simulator(&arguments));
    });
}

/// Slow disks, servers that are silent for a moment, and a bad network must cause no election. After a leader is killed, another one must
/// lead soon after the lease has ended.
#[test]
fn leaders_stay_and_are_replaced_at_once() {
    assert_passes(&simulator(&["steady", "--first", &first_seed(), "--seeds", repetitions("1", "10")]));
}

#[test]
fn operator_commands_under_faults_keep_the_life_cycle_invariants() {
    let seeds = repetitions(by_stage("4", "12"), "200");
    assert_passes(&simulator(&["check", "--lifecycle", "--first", &first_seed(), "--seeds", seeds]));
}

/// Seven seeds cover seven policies.
#[test]
fn caches_overflow_and_no_protected_key_is_evicted() {
    let seeds = repetitions(by_stage("1", "7"), "200");
    assert_passes(&simulator(&["check", "--protection", "--first", &first_seed(), "--seeds", seeds]));
}

/// Odd seeds add the session faults, even ones random faults, and every fifth has lease reads.
#[test]
fn proxies_overlap_rounds_and_keep_their_promises() {
    let seeds = repetitions(by_stage("2", "10"), "200");
    assert_passes(&simulator(&["check", "--proxies", "--first", &first_seed(), "--seeds", seeds]));
}

/// Every seed injects all session faults. Six seeds combine both chunk sizes with and without random faults.
#[test]
fn endpoints_run_every_write_once_and_hide_faults() {
    assert_passes(&simulator(&["gate", "--endpoint", "--seed", "2"]));
    let seeds = repetitions("6", "200");
    assert_passes(&simulator(&["check", "--endpoint", "--first", &first_seed(), "--seeds", seeds]));
}

#[test]
fn pinned_databases_migrate_whole_and_hide_faults() {
    let seeds = repetitions(by_stage("3", "6"), "200");
    assert_passes(&simulator(&[
        "check",
        "--endpoint",
        "--databases",
        "--first",
        &first_seed(),
        "--seeds",
        seeds,
    ]));
}

/// Every seed injects all single faults. Six seeds combine both cluster sizes with and without random faults.
#[test]
fn subscribers_get_every_message_once_and_in_order() {
    assert_passes(&simulator(&["gate", "--messages", "--seed", "1"]));
    let seeds = repetitions(by_stage("3", "6"), "200");
    assert_passes(&simulator(&["check", "--messages", "--first", &first_seed(), "--seeds", seeds]));
}

/// Every seed injects all aimed faults, and even seeds add random ones. The executor has a thread of its own, which
/// must not make runs differ.
#[test]
fn cross_slot_requests_are_strictly_serializable() {
    assert_passes(&simulator(&["gate", "--cross-slot", "--seed", "1"]));
    let seeds = repetitions(by_stage("2", "60"), "2500");
    let check = ["check", "--cross-slot", "--first", &first_seed(), "--seeds", seeds, "--moves"];
    assert_passes(&simulator(&check[..check.len() - 1]));
    assert_passes(&simulator(&check));
}

/// Every seed has all kinds of pauses. Two seeds combine them with and without earlier writes at the paused server.
#[test]
fn a_paused_server_runs_no_abandoned_write() {
    let seeds = repetitions(by_stage("2", "12"), "200");
    assert_passes(&simulator(&["check", "--stalls", "--first", &first_seed(), "--seeds", seeds]));
}

#[test]
fn stepped_clocks_discard_nothing_silently() {
    assert_passes(&simulator(&["clocks", "--first", &first_seed(), "--seeds", by_stage("4", "20")]));
}

#[test]
fn caches_evict_under_faults_and_stay_equal() {
    assert_passes(&simulator(&["cache", "--first", &first_seed(), "--seeds", by_stage("7", "14")]));
}

#[test]
fn a_slot_has_one_owner_and_every_move_ends_whichever_leader_fails_at_any_step() {
    assert_passes(&simulator(&["check", "--moves", "--first", &first_seed(), "--seeds", "7"]));
}

/// A server announces itself to each other one five times a second, and answers as often. Its heartbeats depend on its replicas alone.
#[test]
fn an_idle_server_sends_ten_messages_a_second_for_each_further_server() {
    let output = simulator(&["scale", "--servers", "6,12"]);
    assert_passes(&output);
    let table = String::from_utf8_lossy(&output.stdout);
    let cell = |row: &str| row.split('|').nth(2)?.trim().parse::<u64>().ok();
    let messages: Vec<u64> = table.lines().filter_map(cell).collect();
    assert!((55..=75).contains(&(messages[1] - messages[0])), "{table}");
}
