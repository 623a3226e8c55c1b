//! Zones, addresses that change, base ports without a replica, and a health on which the console and the command line agree.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::{Outcome, http};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary;
use kvorum_testkit::wait;
use kvorum_testkit::{Cluster, Shape, Value};

/// Keys of the shards 0, 1 and 2 of three.
const KEYS: [&str; 3] = ["b", "c", "a"];

/// Starts the servers in these zones, one letter each, and creates a cluster with three replicas of each shard.
async fn start_in(zones: &str, shards: u16) -> Result<Cluster> {
    let servers = u16::try_from(zones.len())?;
    let mut cluster = Cluster::prepare(binary::kvorum(), Shape { servers, shards, ..Shape::default() })?;
    for (number, zone) in (1..).zip(zones.chars()).filter(|(_, zone)| *zone != '-') {
        cluster.configure(number, &[&format!("zone = \"{zone}\"")])?;
    }
    cluster.spawn_founders().await?;
    let peers: Vec<String> = cluster.numbers().map(|number| cluster.peer_addr(number)).collect();
    succeed(&mut cluster.kvorum(&[
        "cluster",
        "create",
        "--servers",
        &peers.join(","),
        "--shards",
        &shards.to_string(),
    ]))?;
    Ok(cluster)
}

/// The exit code of `cluster status`, and all that it says.
fn status(cluster: &Cluster, peer: &str) -> Result<(i32, String)> {
    let output = cluster.kvorum(&["cluster", "status", "--server", peer]).output()?;
    Ok((
        output.status.code().context("a signal")?,
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

async fn await_status(cluster: &mut Cluster, peer: &str, code: i32, text: &str) -> Result<()> {
    let says_it = async |cluster: &mut Cluster| {
        let (got, said) = status(cluster, peer)?;
        ensure!(got == code && said.contains(text), "{got}: {said}");
        Ok(())
    };
    cluster.wait(text, says_it).await
}

fn rewrite(cluster: &Cluster, number: u16, old: &str, new: &str) -> Result<()> {
    let file = cluster.server_dir(number).join("kvorum.toml");
    let text = std::fs::read_to_string(&file)?;
    ensure!(text.contains(old), "{text}");
    Ok(std::fs::write(&file, text.replace(old, new))?)
}

fn redis_cli(host: &str, port: u16, line: &str) -> Result<String> {
    let mut cli = Command::new("redis-cli");
    Ok(succeed(cli.args(["-c", "-h", host, "-p", &port.to_string()]).args(line.split(' ')))?
        .trim()
        .to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_servers_lose_one_of_three_zones_under_load() -> Result<()> {
    let mut cluster = start_in("aabbcc", 3).await?;
    let (peer, rounds) = (cluster.peer_addr(6), Arc::new(AtomicI64::new(0)));
    await_status(&mut cluster, &peer, 0, "zone").await?;
    let (mut client, counted) = (cluster.client(), Arc::clone(&rounds));
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    let load = tokio::spawn(async move {
        let mut acknowledged = Vec::new();
        while !stopped.load(Ordering::Relaxed) {
            let (round, before) = (counted.load(Ordering::Relaxed), acknowledged.len());
            for key in KEYS.map(|tag| format!("{{{tag}}}{round}")) {
                if client.call(&["SET", &key, "v"]).await == Outcome::Ok(Value::ok()) {
                    acknowledged.push(key);
                }
            }
            counted.fetch_add(i64::from(acknowledged.len() == before + KEYS.len()), Ordering::Relaxed);
        }
        acknowledged
    });
    let progress = async || {
        let goal = rounds.load(Ordering::Relaxed) + 100;
        wait::eventually("all shards accept writes", || rounds.load(Ordering::Relaxed) >= goal).await;
    };
    progress().await;
    cluster.kill_together(&[1, 2])?;
    progress().await;
    stop.store(true, Ordering::Relaxed);
    let acknowledged = load.await?;
    let mut client = cluster.client();
    for key in acknowledged {
        assert_eq!(client.call(&["GET", &key]).await, Outcome::Ok(Value::bulk("v")), "{key}");
    }
    await_status(&mut cluster, &peer, 4, "is down").await?;
    // The meta group has its majority, too.
    let changes = async |cluster: &mut Cluster| {
        ensure!(redis_cli("127.0.0.1", cluster.base_port(6), "CONFIG SET maxmemory 1gb")? == "OK");
        Ok(())
    };
    cluster.wait("a setting changes", changes).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_a_crowded_zone_until_a_third_one_takes_its_share() -> Result<()> {
    let mut cluster = start_in("aabb", 1).await?;
    let peer = cluster.peer_addr(1);
    await_status(&mut cluster, &peer, 0, "Zone a has too many voters").await?;
    cluster.stop(4).await?;
    rewrite(&cluster, 4, "zone = \"b\"", "zone = \"c\"")?;
    cluster.spawn(4)?;
    let is_spread = async |cluster: &mut Cluster| {
        let (code, said) = status(cluster, &peer)?;
        ensure!(
            code == 0 && !said.contains("Zone") && said.matches(&cluster.addr(4, 0)).count() == 2,
            "{said}"
        );
        Ok(())
    };
    cluster.wait("a replica has moved to zone c", is_spread).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_servers_restart_under_new_names() -> Result<()> {
    let mut cluster = start_in("---", 3).await?;
    let port = cluster.base_port(1);
    KEYS.iter().try_for_each(|key| redis_cli("127.0.0.1", port, &format!("SET {key} 0")).map(drop))?;
    // First all move together. Then each gets a host of its own, and only server 1 knows the others.
    let rounds = [["127.0.0.1"; 3], ["127.0.0.2"; 3], ["127.0.0.11", "127.0.0.12", "127.0.0.13"]];
    let peer = |cluster: &Cluster, hosts: &[&str], n: u16| {
        format!("{}:{}", hosts[usize::from(n) - 1], cluster.base_port(n) + 98)
    };
    for (round, (old, new)) in (1..).zip(rounds.iter().zip(&rounds[1..])) {
        cluster.kill_together(&[1, 2, 3])?;
        for (number, (old, new)) in (1..).zip(old.iter().zip(new)) {
            rewrite(&cluster, number, old, new)?;
        }
        if round == 2 {
            cluster.configure(
                1,
                &[&format!("seeds = \"{},{}\"", peer(&cluster, new, 2), peer(&cluster, new, 3))],
            )?;
        }
        cluster.numbers().try_for_each(|number| cluster.spawn(number))?;
        let serves = async |_: &mut Cluster| {
            let nodes = redis_cli(new[0], port, "CLUSTER NODES")?;
            ensure!(
                new.iter().all(|host| nodes.contains(&format!("{host}:")))
                    && !nodes.contains(&format!("{}:", old[0])),
                "{nodes}"
            );
            for key in KEYS {
                ensure!(redis_cli(new[0], port, &format!("GET {key}"))? == (round - 1).to_string());
            }
            Ok(())
        };
        cluster.wait("all shards serve at their new addresses", serves).await?;
        let asked = peer(&cluster, new, 3);
        await_status(&mut cluster, &asked, 0, "leader").await?;
        for key in KEYS {
            assert_eq!(redis_cli(new[0], port, &format!("INCR {key}"))?, round.to_string());
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_directory_beside_its_original_takes_nothing_over() -> Result<()> {
    let mut cluster = Cluster::start(Shape { spares: 1, ..Shape::default() }).await?;
    cluster.caught_up().await?;
    cluster.freeze(3)?;
    let config = cluster.server_dir(4).join("kvorum.toml");
    let own = std::fs::read(&config)?;
    succeed(Command::new("cp").arg("-rT").args([cluster.server_dir(3), cluster.server_dir(4)]))?;
    std::fs::write(&config, own)?;
    // The copy reaches no other server, because they would refuse it for its age.
    let nowhere = (1..=3).map(|number| format!("{}={}", cluster.peer_addr(number), cluster.addr(4, 50)));
    cluster.configure(4, &[&format!("peer-addresses = {:?}", nowhere.collect::<Vec<_>>().join(","))])?;
    cluster.thaw(3)?;
    cluster.caught_up().await?;
    cluster.spawn(4)?;
    cluster.listens(4).await?;
    succeed(&mut cluster.kvorum(&[
        "cluster",
        "join",
        "--server",
        &cluster.peer_addr(1),
        "--new",
        &cluster.peer_addr(4),
    ]))?;
    let is_noticed = async |cluster: &mut Cluster| {
        ensure!(cluster.log(1).contains("a second process claims to be this server"), "not yet");
        Ok(())
    };
    cluster.wait("server 1 has noticed the copy", is_noticed).await?;
    assert_eq!(cluster.status_of(1)?["servers"][2]["peer"], cluster.peer_addr(3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_base_port_serves_and_a_removed_server_is_told() -> Result<()> {
    let mut cluster = start_in("-----", 1).await?;
    for number in cluster.numbers() {
        let serves = async |cluster: &mut Cluster| {
            let mut connection = cluster.connect(number, 0).await?;
            ensure!(connection.call(&words("CLUSTER INFO")).await?.to_string().contains("cluster_state:ok"));
            Ok(())
        };
        cluster.wait("the base port answers", serves).await?;
        assert_eq!(redis_cli("127.0.0.1", cluster.base_port(number), "INCR n")?, number.to_string());
    }
    // Server 4 gets the replica of server 3, and with it its own base port.
    cluster.kill(3)?;
    let peer = cluster.peer_addr(1);
    let removes = async |cluster: &mut Cluster| {
        succeed(&mut cluster.kvorum(&["cluster", "remove", "--server", &peer, "--id", "3"])).map(drop)
    };
    cluster.wait("server 3 is removed", removes).await?;
    await_status(&mut cluster, &peer, 0, "leader").await?;
    let nodes = redis_cli("127.0.0.1", cluster.base_port(4), "CLUSTER NODES")?;
    ensure!(
        nodes.lines().any(|line| line.contains("myself") && line.contains(&cluster.addr(4, 0))),
        "{nodes}"
    );
    cluster.spawn(3)?;
    let removed = cluster.peer_addr(3);
    await_status(&mut cluster, &removed, 1, "was removed from its cluster").await?;
    // The peer port answers before the HTTP port is open.
    let listens = async |cluster: &mut Cluster| http::get(&cluster.http_addr(3), "/readyz").await.map(drop);
    cluster.wait("the HTTP port listens", listens).await?;
    for path in ["/readyz", "/console/overview"] {
        let page = http::get(&cluster.http_addr(3), path).await?;
        ensure!(page.body.contains("was removed from its cluster"), "{page:?}");
    }
    ensure!(cluster.log(3).contains("was removed from its cluster"));
    Ok(())
}

/// Runs `kvorum top` in a terminal of 80 × 24, presses `q`, and prints the first screen.
const TOP: &str = r#"
import fcntl, os, pty, re, struct, subprocess, sys, termios
ours, theirs = pty.openpty()
fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
top = subprocess.Popen(sys.argv[1:], stdin=theirs, stdout=theirs)
screen = b""
while b"\x1b[J" not in screen:
    screen += os.read(ours, 65536)
os.write(ours, b"q")
assert top.wait(60) == 0 and termios.tcgetattr(theirs)[3] & termios.ECHO
print(re.sub(r"\x1b\[[0-9;]*[A-Za-z]", "", screen.split(b"\x1b[J")[0].decode()))
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_top_and_status_name_servers_that_cannot_be_reached() -> Result<()> {
    let mut cluster = start_in("---", 3).await?;
    let peer = cluster.peer_addr(2);
    await_status(&mut cluster, &peer, 0, "leader").await?;

    // Server 1 can call the others, but they cannot call it.
    cluster.stop(1).await?;
    cluster.configure(1, &["peer-bind = \"127.0.0.2\""])?;
    cluster.spawn(1)?;
    let title = "Server 1 is unreachable on its peer port";
    await_status(&mut cluster, &peer, 4, title).await?;
    ensure!(http::get(&cluster.http_addr(2), "/console/overview").await?.body.contains(title));

    // Its announced port leads nowhere.
    cluster.stop(1).await?;
    rewrite(&cluster, 1, "peer-bind = \"127.0.0.2\"", "announce-port = 1\nhttp-announce-port = 2")?;
    cluster.spawn(1)?;
    await_status(&mut cluster, &peer, 4, "The announced address of server 1 is unreachable").await?;
    await_status(&mut cluster, &peer, 4, "127.0.0.1:3 ").await?;
    ensure!(
        http::get(&cluster.http_addr(2), "/console/overview")
            .await?
            .body
            .contains(r#""console":"127.0.0.1:2""#)
    );

    cluster.kill_together(&[1, 3])?;
    await_status(&mut cluster, &peer, 3, "Too few replicas are up").await?;
    let said = cluster.status_of(2)?;
    let command = said["problems"][0]["remedies"][0]["command"].as_str().unwrap_or_default();
    ensure!(said["health"] == "bad" && !command.is_empty(), "{said}");
    let shows_it = async |cluster: &mut Cluster| {
        let mut python = Command::new(binary::python()?);
        let screen = succeed(python.args(["-c", TOP]).arg(binary::kvorum()).args([
            "top",
            "--server",
            &cluster.http_addr(2),
        ]))?;
        let fits = screen.lines().count() < 24 && screen.lines().all(|line| line.chars().count() <= 80);
        ensure!(fits && screen.lines().take(3).any(|line| line.contains("have no leader")), "{screen}");
        Ok(())
    };
    cluster.wait("top fits its terminal", shows_it).await
}

#[test]
fn a_certificate_is_compared_with_its_predecessor() -> Result<()> {
    crate::suite::migrate::import_export::run("operations.certificates")
}

#[test]
fn a_rejected_peer_certificate_is_reported() -> Result<()> {
    crate::suite::migrate::import_export::run("operations.peer_certificates")
}

#[test]
fn a_missed_rotation_of_the_secret_is_reported() -> Result<()> {
    crate::suite::migrate::import_export::run("operations.secrets")
}

#[test]
fn zones_and_majorities_are_kept() -> Result<()> {
    crate::suite::migrate::import_export::run("operations.zones")
}
