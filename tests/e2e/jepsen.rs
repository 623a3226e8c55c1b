//! The quick scenarios of `jepsen/` whose promise was broken before, or might break, some of the others, and a short test with random faults.

use std::process::Command;
use std::time::Duration;

use kvorum_jepsen::{Need, Plan, Target, Verdict, all, fault, play, test, workload};
use kvorum_testkit::os::{binary, process};
use kvorum_testkit::random::Random;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promises_hold() {
    for scenario in all().filter(|scenario| scenario.guards) {
        assert_eq!(play(scenario, false).await, Verdict::Held, "{}", scenario.name);
    }
}

/// The hash of the commit chooses them, so all take turns, and a run can be repeated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_other_scenarios_hold() {
    let commit = Command::new("git")
        .args(["rev-parse", "HEAD"])
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    let mut random = Random::new(
        commit.iter().fold(0, |seed: u64, byte| seed.wrapping_mul(31).wrapping_add((*byte).into())),
    );
    let mut others: Vec<_> = all().filter(|scenario| !scenario.guards).collect();
    if !process::is_root() {
        println!("without root, the choice is among the scenarios that do not need it");
        others.retain(|scenario| !scenario.needs.contains(&Need::Root));
    }
    for _ in 0..5 {
        let scenario = others.swap_remove(usize::try_from(random.below(others.len() as u64)).unwrap());
        assert_eq!(play(scenario, false).await, Verdict::Held, "{}", scenario.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_cause_no_anomaly() {
    let (_, seed) = Random::for_run("jepsen");
    let faults = ["kill", "pause", "partition", "reset", "transfer"];
    let workloads = ["register", "set", "append", "watch", "bank", "series"];
    let workloads = workload::ALL.iter().filter(|workload| workloads.contains(&workload.name));
    for (turn, workload) in (seed % 5..).zip(workloads) {
        let plan = Plan {
            workload,
            target: if turn % 5 == 0 { Target::LeaderPorts(3) } else { Target::Kvorum(3) },
            faults: fault::ALL
                .iter()
                .filter(|fault| faults.contains(&fault.name) || fault.name == "reshard" && turn % 5 != 0)
                .collect(),
            commands: None,
            length: Duration::from_secs(12),
            clients: 12,
            rate: 1000,
            seed,
            program: binary::kvorum().to_owned(),
            upgrade_from: None,
            report: binary::target_dir().join("jepsen").join(workload.name),
        };
        let verdict = test(&plan).await.expect("the report can be written");
        assert_eq!(verdict, Verdict::Held, "{}", plan.report.display());
    }
}
