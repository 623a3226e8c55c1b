//! Data below the oldest served level is closed to clients until its level has risen, and loses no key on the way.

use kvorum_testkit::{Cluster, Shape};

use super::*;

const ARCHIVE: &str = "ffd3d35-old-levels";
const RELEASES: [&str; 4] = ["ae6f4dd", "b194e70", "0021cce", "9df63f1"];

/// What a server logs at each step from its start to the served level.
const STEPS: [&str; 5] =
    ["server started", "replica opened", "configuring the shard", "command=\"level 4\"", "level=4"];

impl Released {
    fn operate(&self, server: u16, line: &str) -> Result<String> {
        let peer = format!("127.0.0.1:{}", self.base_port(server)? + 98);
        self.run(&Vec::from_iter(format!("cluster {line} --server {peer}").split(' ')))
    }

    pub(super) fn continue_without_the_absent(&self, server: u16) -> Result<()> {
        let said = wait::blocking("the level rises", || self.operate(server, "upgrade --finish"))?;
        ensure!(said.contains("serves clients again (feature level 4)"), "{said}");
        Ok(())
    }

    /// Waits until the status names this obstacle, and checks that clients are turned away.
    fn assert_closed(&self, obstacle: &str) -> Result<()> {
        wait::blocking("the status names the obstacle", || {
            let status = self.status(1)?;
            let problems = status["problems"].to_string();
            ensure!(problems.contains(obstacle) && !problems.contains("Do not stop"), "{problems}");
            ensure!(status["health"] == "bad", "{problems}");
            Ok(())
        })?;
        for command in [&["GET", "a"][..], &["SET", "a", "1"], &["EVAL", "return 1", "0"], &["PING"]] {
            let reply = Plain::open(("127.0.0.1", self.base_port(1)?))?.call(command)?;
            ensure!(matches!(&reply, Reply::Error(error) if error.starts_with(b"LOADING")), "{reply:?}");
        }
        Ok(())
    }

    fn configure(&self, server: u16, line: &str) -> Result<()> {
        let path = self.path(&format!("server-{server}/kvorum.toml"));
        Ok(fs::write(&path, format!("{}{line}\n", fs::read_to_string(&path)?))?)
    }

    /// Kills all servers as soon after each step as this test notices it, and then lets them finish.
    fn crash_at_each_step(&mut self) -> Result<()> {
        for step in STEPS {
            self.start(&self.numbers())?;
            let deadline = std::time::Instant::now() + wait::TIMEOUT;
            // The pauses of `wait` would miss these short phases. A step is skipped if the level has risen already.
            loop {
                let log = fs::read_to_string(self.path("log"))?;
                if log.contains(step) || log.contains(STEPS[STEPS.len() - 1]) {
                    break;
                }
                ensure!(std::time::Instant::now() < deadline, "no server has logged {step}: {log}");
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            self.servers.clear();
        }
        self.start(&self.numbers())?;
        ensure!(self.check()? > 0);
        Ok(())
    }
}

fn three_servers_of(release: &str) -> Result<Released> {
    let released = Released::unpack(release, "cluster-killed")?;
    if release == "ae6f4dd" {
        released.migrate()?;
    }
    Ok(released)
}

/// A server with three shards at level 4 that has only database 0, because it was created at level 3.
pub(crate) async fn cluster_with_one_database() -> Result<Cluster> {
    let released = Released::unpack(ARCHIVE, "one-database")?;
    let shape = Shape { servers: 1, ..Shape::default() }.with_leader_endpoints();
    let mut cluster = Cluster::prepare(binary::kvorum(), shape)?;
    fs::remove_file(released.path("server-1/kvorum.toml"))?;
    let mut copy = Command::new("cp");
    succeed(
        copy.args(["--recursive", "--sparse=auto"])
            .arg(released.path("server-1/."))
            .arg(cluster.server_dir(1)),
    )?;
    cluster.spawn(1)?;
    wait::until("the server has its new address", async || {
        ensure!(cluster.log(1).contains("changed its address"));
        Ok(())
    })
    .await?;
    cluster.ready().await?;
    let mut client = cluster.connect_endpoint(1).await?;
    wait::until("the level has risen", async || {
        ensure!(client.call(&["MGET", "a", "b", "c"]).await?.error().is_none());
        Ok(())
    })
    .await?;
    Ok(cluster)
}

fn open_with_a_dead_server(release: &str) -> Result<()> {
    let mut released = three_servers_of(release)?;
    released.start(&[1, 2])?;
    released.assert_closed("server 3 does not answer")?;
    released.continue_without_the_absent(1)?;
    released.check()?;
    released.start(&[3])?;
    released.whole(3)?;
    wait::blocking("the upgrade finishes", || released.operate(3, "upgrade --finish"))?;
    assert_eq!(released.status(3)?["level"], NEWEST_LEVEL);
    released.check().map(drop)
}

#[test]
fn a_dead_server_keeps_the_cluster_closed_until_the_operator_decides() -> Result<()> {
    open_with_a_dead_server("b194e70")
}

#[test]
fn each_release_opens_with_a_dead_server() -> Result<()> {
    RELEASES.into_iter().try_for_each(|release| open_with_a_dead_server(release).context(release))
}

#[test]
fn each_release_opens_with_a_crash_at_each_step() -> Result<()> {
    for release in RELEASES {
        three_servers_of(release)?.crash_at_each_step().context(release)?;
    }
    for cluster in ["migrating-2", "migrating-3", "handed-over-2", "handed-over-3"] {
        Released::unpack(ARCHIVE, cluster)?.crash_at_each_step().context(cluster)?;
    }
    Ok(())
}

#[test]
fn a_migration_is_cancelled_unless_its_slots_have_changed_hands() -> Result<()> {
    for level in [2, 3] {
        for (state, end) in [("migrating", "Cancelled"), ("handed-over", "Finished")] {
            let mut released = Released::unpack(ARCHIVE, &format!("{state}-{level}"))?;
            released.start(&released.numbers())?;
            ensure!(released.check().with_context(|| format!("{state} at level {level}"))? > 100);
            let log = fs::read_to_string(released.path("log"))?;
            let ended = log.lines().find(|line| line.contains("slot migration ended"));
            ensure!(ended.is_some_and(|line| line.ends_with(&format!("end={end}"))), "{log}");
        }
    }
    Ok(())
}

#[test]
fn a_full_cache_of_level_3_keeps_its_keys() -> Result<()> {
    let mut released = Released::unpack(ARCHIVE, "cache-3")?;
    released.start(&[1])?;
    ensure!(released.check()? > 0);
    Ok(())
}

#[test]
fn a_full_cache_of_level_2_stays_closed_until_its_limits_are_raised() -> Result<()> {
    let mut released = Released::unpack(ARCHIVE, "cache-2")?;
    released.start(&[1])?;
    released.assert_closed("maxmemory is 1048576")?;
    released.servers.clear();
    released.configure(1, "maxmemory = \"100mb\"")?;
    released.start(&[1])?;
    ensure!(released.check()? > 0);
    Ok(())
}

#[test]
fn an_operator_may_let_a_full_cache_of_level_2_evict() -> Result<()> {
    let mut released = Released::unpack(ARCHIVE, "cache-2")?;
    released.start(&[1])?;
    released.assert_closed("--allow-over-limit")?;
    ensure!(released.operate(1, "upgrade --finish").is_err());
    released.operate(1, "upgrade --finish --allow-over-limit")?;
    let (_, _, keys) =
        released.expected.iter().find(|(_, read, _)| read[0] == "DBSIZE").context("no count")?;
    wait::blocking("keys are evicted", || {
        ensure!(as_json(released.client()?.call(0, &["DBSIZE"])?).as_u64() < keys.as_u64());
        Ok(())
    })
}

#[test]
fn the_backup_of_a_full_cache_of_level_2_needs_a_higher_limit() -> Result<()> {
    let mut released = Released::unpack(ARCHIVE, "cache-2")?;
    released.replace_servers()?;
    let restore = ["restore", "--config", "server-1/kvorum.toml", "--from", "backup"];
    released.refuses(&restore, "maxmemory is 1048576")?;
    released.configure(1, "maxmemory = \"100mb\"")?;
    released.run(&restore)?;
    released.start(&[1])?;
    ensure!(released.check()? > 0);
    Ok(())
}
