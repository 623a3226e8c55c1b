//! The information that servers give about themselves, for people and for monitoring.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::workload::flood::Flood;
use kvorum_testkit::{Shape, os::process};

use crate::Scenario;
use crate::stage::{ScenarioContext, TIMEOUT};

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "info",
        fault: "none: a monitoring tool reads INFO as it reads Redis's",
        promise: "INFO has every field that monitoring reads from Redis, and each can be believed.",
        needs: &[],
        run: |stage| Box::pin(info(stage)),
    },
    Scenario {
        name: "last-one-left",
        fault: "two of three servers are killed, and the third one is asked",
        promise: "No server calls itself or another one a working master when it is none.",
        needs: &[],
        run: |stage| Box::pin(last_one_left(stage)),
    },
    Scenario {
        name: "waits-show",
        fault: "a client waits behind somebody else's slow command",
        promise: "The time of a command, as /metrics has it, includes what its client waited behind others.",
        needs: &[],
        run: |stage| Box::pin(waits_show(stage)),
    },
    Scenario {
        name: "restart-memory",
        fault: "a server with much data is killed and started again",
        promise: "A restarted server needs no more memory than before.",
        needs: &[],
        run: |stage| Box::pin(restart_memory(stage)),
    },
];

/// The fields that Zabbix's template for Redis reads in addition to the common ones.
const ZABBIX: [&str; 9] = [
    "latest_fork_usec",
    "migrate_cached_sockets",
    "sync_full",
    "sync_partial_ok",
    "sync_partial_err",
    "aof_pending_rewrite",
    "aof_buffer_length",
    "aof_pending_bio_fsync",
    "aof_delayed_fsync",
];

async fn info_of(stage: &mut ScenarioContext, server: u16) -> Result<BTreeMap<String, String>> {
    let reply = stage.call(server, 0, &["INFO", "everything"]).await?;
    ensure!(reply.error().is_none(), "INFO: {reply}");
    Ok(info_fields(&reply))
}

async fn info(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape::default()).await?;
    stage.lead(0, 1).await?;
    stage.fill(150).await?;
    let mut connection = stage.connect(1, 0).await?;
    let slots = stage.cluster().slots_of(0).await?;
    let mine = |slot| slots.iter().any(|&(first, last)| (first..=last).contains(&slot));
    for n in 0..1000 {
        let key = kvorum_testkit::client::slots::key_in("session", n, mine);
        connection.call(&["SET", &key, "v", "EX", "1000"]).await?;
    }
    stage.say("1,000 keys are written that live for 1,000 s.");
    let fields = info_of(stage, 1).await?;
    let missing: Vec<&str> = ZABBIX.into_iter().filter(|field| !fields.contains_key(*field)).collect();
    stage.check("what Zabbix reads is there", missing.is_empty(), format!("missing: {missing:?}"));
    let colons: Vec<&String> =
        fields.iter().filter(|(_, v)| v.contains(':')).map(|(field, _)| field).collect();
    stage.check("no value has a colon", colons.is_empty(), format!("with one: {colons:?}"));
    let ratio: f64 = fields.get("mem_fragmentation_ratio").context("no mem_fragmentation_ratio")?.parse()?;
    stage.check("mem_fragmentation_ratio compares like with like", (0.8..2.5).contains(&ratio), ratio);
    let keyspace = fields.get("db0").context("no db0")?;
    let ttl = keyspace.split("avg_ttl=").nth(1).and_then(|rest| rest.split(',').next()?.parse::<u64>().ok());
    stage.check(
        "avg_ttl is about a thousand seconds",
        ttl.is_some_and(|ttl| (800_000..=1_000_000).contains(&ttl)),
        keyspace,
    );
    Ok(())
}

async fn last_one_left(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape::default()).await?;
    stage.write(20).await?;
    for shard in 0..3 {
        stage.lead(shard, 1).await?;
    }
    stage.say("Server 1 leads all shards.");
    stage.kill(&[2, 3])?;
    // Long enough for the lease to end and for server 1 to notice the failure.
    let why = stage
        .wait(TIMEOUT, async |stage| {
            let status = stage.status(1).await?;
            let up = status["servers"].as_array().into_iter().flatten().filter(|s| s["up"] == true).count();
            ensure!(up == 1, "cluster status calls {up} servers up");
            let shards = status["shards"].as_array().into_iter().flatten();
            let replicas = shards.flat_map(|shard| shard["replicas"].as_array().into_iter().flatten());
            let leaders = replicas.filter(|replica| replica["role"] == "leader").count();
            ensure!(leaders == 0, "cluster status names {leaders} leaders");
            let told = stage.call(1, 0, &["CLUSTER", "INFO"]).await?.text().unwrap_or_default();
            ensure!(told.contains("cluster_state:fail"), "CLUSTER INFO says {:?}", told.lines().next());
            let role = stage.call(1, 0, &["ROLE"]).await?;
            ensure!(
                role.items().and_then(|items| items.first()?.text()).as_deref() != Some("master"),
                "ROLE says {role}"
            );
            let fields = info_of(stage, 1).await?;
            ensure!(fields.get("role").is_some_and(|role| role != "master"), "INFO says role:master");
            let ready = http::get(&stage.cluster().http_addr(1), "/readyz").await?;
            ensure!(ready.status == 503, "/readyz answers {}", ready.status);
            Ok(())
        })
        .await;
    let evidence =
        why.clone().unwrap_or_else(|| "status, CLUSTER INFO, ROLE, INFO and /readyz agree".to_owned());
    stage.check("nothing is called well that is not", why.is_none(), evidence);
    stage.run(&[2, 3])?;
    stage.heals().await;
    Ok(())
}

async fn waits_show(stage: &mut ScenarioContext) -> Result<()> {
    // DEBUG POPULATE creates keys in all slots in standalone mode.
    stage.start(Shape::standalone(3, "quorum-fsync")).await?;
    stage.lead(0, 1).await?;
    let populated = stage.call(1, 0, &["DEBUG", "POPULATE", "400000"]).await?;
    stage.say(format_args!("400,000 keys are made: {populated}."));
    let addr = stage.cluster().addr(1, 0);
    let mut slow = stage.connect(1, 0).await?;
    let mut victim = stage.connect(1, 0).await?;
    let mut longest = Duration::ZERO;
    let mut asked = 0;
    let keys = tokio::spawn(async move {
        for _ in 0..10 {
            slow.call(&["KEYS", "*:*:*:*"]).await?;
        }
        Ok::<_, std::io::Error>(())
    });
    while !keys.is_finished() {
        let began = Instant::now();
        victim.call(&["SET", "victim", "1"]).await?;
        longest = longest.max(began.elapsed());
        asked += 1;
    }
    keys.await??;
    stage.say(format_args!("A client sets a value {asked} times at {addr} beside KEYS of another one."));
    let metrics = http::get(&stage.cluster().http_addr(1), "/metrics").await?;
    let text = metrics.body;
    Exposition::parse(&text)?;
    // The upper bound of the smallest bucket that contains every SET.
    let buckets = text.lines().filter(|line| line.starts_with("kvorum_command_duration_seconds_bucket"));
    let buckets = buckets.filter(|line| line.contains("\"set\"") || line.contains("\"SET\""));
    let counted: Vec<(f64, f64)> =
        buckets.filter_map(|line| Some((bound(line)?, line.rsplit(' ').next()?.parse().ok()?))).collect();
    let all = counted.iter().map(|(_, count)| *count).fold(0.0, f64::max);
    let upper =
        counted.iter().filter(|(_, count)| *count == all).map(|(le, _)| *le).fold(f64::INFINITY, f64::min);
    let evidence = format!(
        "the slowest SET took {:.3} s for its client, and at most {upper} s by /metrics",
        longest.as_secs_f64()
    );
    stage.check("what a client waits shows", upper >= longest.as_secs_f64() * 0.8, evidence);
    Ok(())
}

fn bound(line: &str) -> Option<f64> {
    let le = line.split("le=\"").nth(1)?.split('"').next()?;
    if le == "+Inf" { Some(f64::INFINITY) } else { le.parse().ok() }
}

async fn restart_memory(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape::default()).await?;
    let map = stage.cluster().map().clone();
    let mut flood = Flood::new(&map, &[1, 2, 3], 100_000, 1000).await?;
    for _ in 0..2 {
        flood.write(&map, &[1, 2, 3], 100_000).await?;
    }
    stage.say("100 MB of data are written, twice.");
    stage.heals().await;
    let pid = stage.cluster().pid(2).context("server 2 runs")?;
    let before = process::peak_resident_bytes(pid)?;
    stage.kill(&[2])?;
    stage.run(&[2])?;
    let missing = stage
        .wait(TIMEOUT, async |stage| {
            let status = stage.status(1).await?;
            stage.cluster().map().level(&status)
        })
        .await;
    ensure!(missing.is_none(), "server 2 does not catch up: {missing:?}");
    let pid = stage.cluster().pid(2).context("server 2 runs")?;
    let after = process::peak_resident_bytes(pid)?;
    let evidence = format!("at most {} MB before, {} MB while it started", before >> 20, after >> 20);
    stage.check("a restarted server needs no more memory", after <= before + before / 10, evidence);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_of_buckets_are_read() {
        assert_eq!(bound("x_bucket{command=\"set\",le=\"0.5\"} 3"), Some(0.5));
        assert_eq!(bound("x_bucket{le=\"+Inf\"} 3"), Some(f64::INFINITY));
    }
}
