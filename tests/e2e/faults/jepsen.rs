//! A fixed selection of the scenarios of `jepsen/`, and short workloads under faults.
//!
//! The selection has a scenario of each kind, and prefers faults that no other suite causes. Latencies are
//! printed, not checked. `cargo xtask soak all` runs all scenarios with their latency limits.

use std::time::Duration;

use kvorum_jepsen::{Plan, ScenarioOptions, Target, Verdict, all, fault, lifecycle, play, test, workload};
use kvorum_testkit::os::binary;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Via, repetitions};

async fn assert_hold(names: &[&str]) {
    for name in names {
        let scenario = all().find(|scenario| scenario.name == *name).expect(name);
        let options = ScenarioOptions { keep: false, checks_latency: false };
        assert_eq!(play(scenario, options).await, Verdict::Held, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_of_lost_data_hold() {
    assert_hold(&["lost-log", "lost-metadata", "copied-identity", "copy-runs-first", "damaged-log"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_of_clients_hold() {
    assert_hold(&["half-close", "multi", "scan-as-double", "send-all-first", "send-and-close"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_of_silent_hosts_hold() {
    assert_hold(&["silent-proxy", "silent-endpoint"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_of_long_pauses_hold() {
    assert_hold(&["paused-endpoint", "paused-leader", "paused-proxy"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_of_outages_hold() {
    assert_hold(&["night-off", "never-sent", "killed-at-creation", "last-one-left"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_with_much_data_hold() {
    assert_hold(&["long-command", "info"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_that_need_root_hold() {
    assert_hold(&["failed-sync", "full-leader", "lost-appends"]).await;
}

/// Each workload has one kind of fault, so that a short run covers every kind.
#[test]
fn random_faults_cause_no_anomaly() {
    assert_no_anomaly(&[
        ("register", "pause", Target::Kvorum(3)),
        ("set", "kill", Target::LeaderPorts(3)),
        ("append", "partition", Target::Kvorum(3)),
        ("read-index", "partition", Target::Kvorum(3)),
        ("watch", "transfer", Target::Kvorum(3)),
        ("bank", "reshard", Target::Kvorum(3)),
        ("series", "reset", Target::Kvorum(3)),
        ("ids", "restart", Target::OneAddress { servers: 3, via: Via::Proxy, is_standalone: false }),
    ]);
}

#[test]
fn across_shards_requests_are_strictly_serializable() {
    let via = |via| Target::OneAddress { servers: 3, via, is_standalone: false };
    assert_no_anomaly(&[
        ("cross-append", "partition pause reshard", via(Via::Proxy)),
        ("cross-watch", "transfer reset reshard", via(Via::Endpoint)),
        ("cross-bank", "kill reshard", via(Via::Proxy)),
        ("cross-scripts", "restart pause reshard", via(Via::Proxy)),
        ("cross-pipelines", "kill pause reshard", via(Via::Proxy)),
        ("overlap", "kill pause partition reshard", via(Via::Proxy)),
    ]);
}

/// Each run is a workload, its kinds of faults, and a target.
fn assert_no_anomaly(runs: &[(&str, &str, Target)]) {
    let (mut random, _) = Random::for_run("jepsen");
    let workloads = || workload::ALL.iter().chain(workload::ACROSS_SLOTS);
    let fault = |name| fault::ALL.iter().find(|kind| kind.name == name).expect(name);
    let plans = runs.iter().map(|(name, faults, target)| Plan {
        workload: workloads().find(|workload| workload.name == *name).expect(name),
        target: target.clone(),
        faults: faults.split(' ').map(fault).collect(),
        commands: None,
        length: Duration::from_secs(repetitions(8, 30)),
        clients: 12,
        rate: 1000,
        seed: random.next(),
        program: binary::kvorum().to_owned(),
        upgrade_from: None,
        report: binary::target_dir().join("jepsen").join(name),
    });
    let plans: Vec<Plan> = plans.collect();
    // The loads have a fixed rate and mostly wait, so two run at a time.
    std::thread::scope(|scope| {
        for half in plans.chunks(plans.len().div_ceil(2)) {
            scope.spawn(move || {
                let runtime = tokio::runtime::Runtime::new().expect("tokio starts");
                for plan in half {
                    let verdict = runtime.block_on(test(plan)).expect("the report can be written");
                    assert_eq!(verdict, Verdict::Held, "{}", plan.report.display());
                }
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_commands_under_faults_keep_the_life_cycle_invariants() {
    let length = lifecycle::Length::Episodes(repetitions(3, 20));
    let verdict =
        lifecycle::on_processes(binary::kvorum(), Random::for_run("lifecycle").1, length, None).await;
    assert_eq!(verdict, Verdict::Held);
}
