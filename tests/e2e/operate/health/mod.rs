//! Status, the console, metrics and alerts name the same problems, and the remedies work.

mod prometheus;
mod remedies;
mod wrong_clock;

use anyhow::{Context, Result, bail, ensure};
use kvorum_jepsen::{FaultPhase, fault, observe_fault};
use kvorum_testkit::client::http;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Cluster, Shape, repetitions, wait};
use serde_json::Value;

use self::prometheus::{Replay, Scrape, repository_file};

/// How monitoring shows a fault.
enum Symptom {
    /// As a problem of one of these kinds.
    Problem(&'static [&'static str]),
    /// As a positive value of this metric.
    Metric(&'static str),
    /// It is over after the injection, and leaves no problem.
    Over,
    /// Whether it causes a problem depends on the machine.
    Unpredictable,
}

fn symptom(fault: &str) -> Result<Symptom> {
    Ok(match fault {
        "kill" | "pause" | "reset" | "wipe" | "lost-file" | "power" | "in-write" | "in-copy" => {
            Symptom::Problem(&["server-down"])
        }
        "partition" => Symptom::Problem(&["server-down", "server-unreachable"]),
        "clock" => Symptom::Problem(&["clock-skew"]),
        "full-disk" => Symptom::Problem(&["disk-full"]),
        "reshard" => Symptom::Metric("kvorum_slot_migration_pending_slots"),
        "kill-all" | "restart" | "transfer" | "members" => Symptom::Over,
        "loss" | "slow-disk" => Symptom::Unpredictable,
        _ => bail!("no symptom is specified for the fault {fault}"),
    })
}

const NEED_ROOT: [&str; 2] = ["full-disk", "loss"];

/// They repeat the symptom of another fault and take long, or slow down other tests.
const SOAK_ONLY: [&str; 7] = ["reset", "lost-file", "power", "in-write", "in-copy", "members", "slow-disk"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_are_named_and_cleared() -> Result<()> {
    for fault in fault::ALL {
        symptom(fault.name)?;
        if !NEED_ROOT.contains(&fault.name) && repetitions(!SOAK_ONLY.contains(&fault.name), true) {
            check_fault(fault).await.context(fault.name)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_that_need_root_are_named_and_cleared() -> Result<()> {
    for fault in fault::ALL.iter().filter(|fault| NEED_ROOT.contains(&fault.name)) {
        check_fault(fault).await.context(fault.name)?;
    }
    Ok(())
}

async fn check_fault(fault: &fault::Kind) -> Result<()> {
    let symptom = symptom(fault.name)?;
    let mut replay = Replay::default();
    let observe = async |phase: FaultPhase, cluster: &Cluster| {
        match (phase, &symptom) {
            (FaultPhase::Injected, Symptom::Problem(kinds)) => {
                let problem = named(cluster, kinds, &mut replay).await?;
                eprintln!("    named as {}: {}", problem["kind"], problem["title"]);
            }
            (FaultPhase::Injected, Symptom::Metric(name)) => {
                wait::until(name, async || Scrape::of(cluster).await.reporters(name).first().copied())
                    .await?;
            }
            (FaultPhase::Injected, Symptom::Unpredictable) => {
                let scrape = Scrape::of(cluster).await;
                eprintln!("    problems: {:?}", scrape.serious_problems());
                replay.push(scrape);
            }
            _ => healthy(cluster, &mut replay).await?,
        }
        Ok(())
    };
    observe_fault(fault, Random::for_run("health").0, observe).await?;
    replay.check()
}

/// Waits until one server shows a problem of one of these kinds in its metrics, status and console, and expects
/// an alert for it. Returns the problem.
async fn named(cluster: &Cluster, kinds: &[&str], replay: &mut Replay) -> Result<Value> {
    wait::until(&format!("{kinds:?} is reported"), async || {
        let scrape = Scrape::of(cluster).await;
        let reporter = |kind| scrape.reporters(&format!("kvorum_problems{{kind=\"{kind}\"")).first().copied();
        let reported = kinds.iter().find_map(|kind| Some((*kind, reporter(*kind)?)));
        let (kind, server) = reported.with_context(|| format!("metrics: {:?}", scrape.serious_problems()))?;
        let status = cluster.status_of(server)?;
        let problem = problem_in(&status, kind)?;
        ensure!(status["health"] != "well", "{status}");
        problem_in(&overview(cluster, server).await?, kind)?;
        replay.push(scrape);
        replay.expect_alert(&format!("kind='{kind}'"));
        Ok(problem)
    })
    .await
}

async fn overview(cluster: &Cluster, server: u16) -> Result<Value> {
    Ok(serde_json::from_str(&http::get(&cluster.http_addr(server), "/console/overview").await?.body)?)
}

fn problem_in(report: &Value, kind: &str) -> Result<Value> {
    let problems = &report["problems"];
    let found = problems.as_array().into_iter().flatten().find(|problem| problem["kind"] == kind);
    found.cloned().with_context(|| format!("no {kind} in {problems}"))
}

/// Waits until the metrics and the status of all servers are healthy, and expects no alert.
async fn healthy(cluster: &Cluster, replay: &mut Replay) -> Result<()> {
    wait::until("the cluster is healthy", async || {
        let scrape = Scrape::of(cluster).await;
        ensure!(scrape.reporters("up") == cluster.running(), "a server does not respond");
        ensure!(scrape.serious_problems().is_empty(), "{:?}", scrape.serious_problems());
        // The replay would stretch a leader transfer into an outage.
        ensure!(scrape.is_steady(), "leaders or replicas are changing");
        for server in cluster.running() {
            let status = cluster.status_of(server)?;
            ensure!(status["health"] == "well", "{}", status["problems"]);
        }
        replay.push(scrape);
        // Test clusters in network namespaces listen beyond loopback without a password.
        replay.expect("ALERTS{alertstate='firing', severity!='info', kind!='unauthenticated-access'}", None);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_majority_pages_and_shows_on_the_dashboard() -> Result<()> {
    let board: Value =
        serde_json::from_slice(&std::fs::read(repository_file("deploy/grafana/kvorum.json"))?)?;
    let leaderless = board["panels"][0]["targets"][0]["expr"].as_str().context("a query")?;
    let leaderless = leaderless.replace("$job", "kvorum").replace("$instance", "1");
    let mut cluster = Cluster::start(Shape::default()).await?;
    let mut replay = Replay::default();
    healthy(&cluster, &mut replay).await?;
    replay.expect(&leaderless, Some(0));
    replay.expect("sum(kvorum_replicas{instance='1', state='member'})", Some(9));
    replay.expect("sum(kvorum_shard_slots{instance='1'})", Some(16_384));

    cluster.kill_together(&[2, 3])?;
    named(&cluster, &["meta-no-quorum"], &mut replay).await?;
    named(&cluster, &["shard-leaderless"], &mut replay).await?;
    replay.expect(&leaderless, Some(3));
    let ready = http::get(&cluster.http_addr(1), "/readyz").await?;
    ensure!(ready.body.contains("a majority of its voters is unreachable"), "{ready:?}");

    for server in [2, 3] {
        cluster.wipe(server)?;
        cluster.spawn(server)?;
    }
    named(&cluster, &["server-data-lost"], &mut replay).await?;
    wait::until("no remedy starts a running server", async || {
        let problems = cluster.status_of(1)?["problems"].to_string();
        ensure!(problems.contains("writes may be lost") && !problems.contains("Start "), "{problems}");
        Ok(())
    })
    .await?;

    cluster.kill_together(&[1, 2, 3])?;
    replay.push(Scrape::of(&cluster).await);
    replay.expect_alert("alertname='KvorumServerDown'");
    replay.check()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_is_documented_and_has_an_alert_at_every_level() -> Result<()> {
    let manual = std::fs::read_to_string(repository_file("docs/reference/alerts.md"))?;
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut replay = Replay::default();
    for (level, severity) in [("advice", "info|ticket"), ("risk", "ticket|page"), ("bad", "page")] {
        let mut scrape = Scrape::of(&cluster).await;
        let kinds = scrape.raise_all_problems(level);
        ensure!(kinds.len() > 40, "{kinds:?}");
        replay.push(scrape);
        for kind in kinds {
            ensure!(manual.contains(&format!("| `{kind}` |")), "{kind} is not documented");
            replay.expect_alert(&format!("kind='{kind}', severity=~'{severity}'"));
        }
    }
    healthy(&cluster, &mut replay).await?;
    replay.check()
}
