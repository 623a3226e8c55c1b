//! The quick scenarios of `jepsen/` whose promise was broken before, or might break, and a short test with random faults.

use std::time::Duration;

use kvorum_jepsen::{Plan, Target, Verdict, all, fault, play, test, workload};
use kvorum_testkit::os::binary;
use kvorum_testkit::random::Random;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promises_hold() {
    for scenario in all().filter(|scenario| scenario.guards) {
        assert_eq!(play(scenario, false).await, Verdict::Held, "{}", scenario.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_cause_no_anomaly() {
    let (_, seed) = Random::for_run("jepsen");
    let faults = ["kill", "pause", "partition", "transfer"];
    let workloads = ["register", "set", "append", "watch", "bank"];
    for workload in workload::ALL.iter().filter(|workload| workloads.contains(&workload.name)) {
        let plan = Plan {
            workload,
            target: Target::Kvorum(3),
            faults: fault::ALL.iter().filter(|fault| faults.contains(&fault.name)).collect(),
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
