//! Users: Redis's verdicts, the cluster that holds them, and every way by which a command can arrive.
//!
//! `KVORUM_PAIRS` is the number of random pairs of rules and commands.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::differential::{Pair, compare_rights};
use kvorum_testkit::os::binary;
use kvorum_testkit::random::Random;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::wait::{self, Fatal, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value};

/// These tests take a closed connection for a revoked login, so an election must close none.
const KEEP_CONNECTIONS: &str = "close-on-promotion = false";

async fn login(addr: &str, credentials: &str) -> Result<Connection> {
    let mut connection = Connection::open(addr).await?;
    connection.expect_reply(&format!("AUTH {credentials}"), "OK").await?;
    Ok(connection)
}

async fn is_closed(connection: &mut Connection) -> bool {
    connection.receive_within(TIMEOUT).await.is_err()
}

async fn status(cluster: &Cluster, path: &str, headers: &str) -> Result<u16> {
    Ok(http::send(
        &cluster.http_addr(1),
        format!("GET {path} HTTP/1.1\r\nHost: x\r\n{headers}\r\n").as_bytes(),
    )
    .await?
    .status)
}

async fn standalone(servers: u16, settings: &[&str]) -> Result<Cluster> {
    let settings = [settings, &["leader-balance = false", KEEP_CONNECTIONS]]
        .concat()
        .into_iter()
        .map(str::to_owned)
        .collect();
    Cluster::start(Shape { settings, leader_ports: true, ..Shape::standalone(servers, "quorum-memory") })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_rules_and_commands_get_the_verdicts_of_redis() -> Result<()> {
    let (pairs, seed) = match std::env::var("KVORUM_PAIRS") {
        Ok(pairs) => (pairs.parse()?, Random::for_run("acl").1),
        Err(_) => (10_000, 1),
    };
    let settings = vec![kvorum_testkit::cluster::LENIENT_SELECT.to_owned()];
    let (cluster, redis) = (
        Cluster::start(Shape { settings, ..Shape::standalone(1, "none") }).await?,
        Redis::reference(&["--enable-debug-command", "local", "--enable-module-command", "local"])?,
    );
    let (differences, denials) =
        compare_rights(&Pair::new(cluster.addr(1, 0), redis.addr()), seed, pairs).await?;
    ensure!(differences.is_empty(), "seed {seed}\n{}", differences.join("\n"));
    ensure!((pairs / 2..3 * pairs).contains(&denials), "{denials} denials");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_the_password_count_on_all_ports_and_outlive_all_servers() -> Result<()> {
    let mut cluster = standalone(3, &[]).await?;
    let mut admin = cluster.connect(2, 0).await?;
    let replies = admin
        .pipeline(
            &["MULTI", "ACL SETUSER ann on >pw ~a* +@all", "CONFIG SET requirepass top", "EXEC"].map(words),
        )
        .await?;
    assert_eq!(replies[3].to_string(), "[OK, OK]");
    let all_know = async |cluster: &Cluster| {
        for addr in cluster.running().into_iter().flat_map(|n| [cluster.addr(n, 0), cluster.sentinel_addr(n)])
        {
            Connection::open(&addr).await?.expect_reply("PING", "NOAUTH").await?;
            login(&addr, "ann pw").await?.expect_reply("ACL WHOAMI", "ann").await?;
            login(&addr, "top").await?;
        }
        anyhow::Ok(())
    };
    all_know(&cluster).await?;
    // Changes of one user through different servers all count.
    let adding = [1, 2, 3].map(|number| {
        let addr = cluster.addr(number, 0);
        tokio::spawn(async move {
            let mut admin = login(&addr, "top").await?;
            for n in 0..10 {
                admin.expect_reply(&format!("ACL SETUSER bob (~{number}:{n})"), "OK").await?;
            }
            anyhow::Ok(())
        })
    });
    for task in adding {
        task.await??;
    }
    assert_eq!(admin.reply_to("ACL GETUSER bob").await?.matches('~').count(), 30);

    cluster.kill_together(&[1, 2, 3])?;
    // Without its topology and without a majority, a server cannot know the users.
    std::fs::remove_file(cluster.server_dir(1).join("topology.json"))?;
    cluster.spawn(1)?;
    let admits_none = async |cluster: &mut Cluster| {
        let reply = Connection::open(&cluster.sentinel_addr(1)).await?.reply_to("PING").await?;
        assert!(reply.contains("LOADING") || reply.contains("NOAUTH"), "{reply}");
        Ok(())
    };
    cluster.wait("the Sentinel port answers", admits_none).await?;
    cluster.spawn(2)?;
    cluster.wait("two servers know the users", async |cluster: &mut Cluster| all_know(cluster).await).await?;
    cluster.wipe(3)?;
    cluster.spawn(3)?;
    let early = async |cluster: &mut Cluster| cluster.connect(3, 0).await?.expect_reply("PING", "").await;
    cluster.wait("the empty server answers", early).await?;
    let mut stranger = cluster.connect(3, 0).await?;
    let was_open = stranger.reply_to("PING").await? == "PONG";
    cluster
        .wait("a server that lost its data knows the users", async |cluster: &mut Cluster| {
            all_know(cluster).await
        })
        .await?;
    ensure!(!was_open || is_closed(&mut stranger).await, "a client of the empty server is still logged in");
    for number in cluster.numbers() {
        ensure!(!cluster.log(number).contains("requirepass top"), "{}", cluster.log(number));
    }
    ensure!(
        cluster.log(2).contains("user=default")
            && cluster.log(2).contains("ACL SETUSER ann on (redacted) ~a* +@all"),
        "{}",
        cluster.log(2)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_hold_in_transactions_scripts_relays_and_after_a_handover() -> Result<()> {
    let cluster = standalone(3, &[]).await?;
    let leader = cluster.leader(0).await?;
    let mut admin = Connection::open(&leader).await?;
    admin.expect_reply("ACL SETUSER ann on >pw ~a* &news +@all -@admin", "OK").await?;
    let (mut ann, mut relayed) = (
        login(&leader, "ann pw").await?,
        login(&cluster.leader_port(cluster.server_of(&leader) % 3 + 1), "ann pw").await?,
    );
    relayed.expect_reply("GET b", "NOPERM").await?;
    relayed.expect_reply("INFO stats", "acl_access_denied_key:1").await?;
    ann.pipeline(&["MULTI", "SET a 1", "SET ab 1", "PUBLISH news x"].map(words)).await?;
    admin.expect_reply("ACL SETUSER ann resetkeys ~a resetchannels", "OK").await?;
    let replies = ann.reply_to("EXEC").await?;
    ensure!(
        replies.starts_with("[OK, (error) NOPERM ACLs rules changed")
            && replies.matches("NOPERM").count() == 2,
        "{replies}"
    );
    ann.expect_reply("SORT a BY w*", "BY option of SORT denied").await?;
    let script = ["EVAL", "redis.call('INCR', 'a') return redis.call('SET', 'b', 1)", "0"];
    ensure!(ann.call(&script).await?.to_string().contains("in script: No permissions to access a key"));
    let log = admin.reply_to("ACL LOG 1").await?;
    ensure!(
        log.starts_with(
            r#"[["count", (integer) 1, "reason", "key", "context", "lua", "object", "b", "username", "ann""#
        ),
        "{log}"
    );
    admin.expect_reply("INFO stats", "acl_access_denied_key:2").await?;
    // The former leader forwards the scripts of its clients.
    admin.expect_reply("FAILOVER", "OK").await?;
    let mut forwarded = 0;
    wait::until("three scripts are forwarded", async || {
        let reply = ann.call(&script).await.context(Fatal)?.to_string();
        assert!(reply.contains("in script: No permissions to access a key"), "{reply}");
        forwarded += u32::from(admin.reply_to("ROLE").await?.contains("slave"));
        ensure!(forwarded == 3);
        Ok(())
    })
    .await?;
    admin.expect_reply("EXISTS b ab", "0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_user_stops_waiting_and_listening_on_every_server() -> Result<()> {
    let cluster = standalone(3, &[]).await?;
    let leader = cluster.leader(0).await?;
    let follower = cluster.server_of(&leader) % 3 + 1;
    let mut admin = Connection::open(&leader).await?;
    admin.expect_reply("ACL SETUSER ann on >pw ~* &news &sport +@all", "OK").await?;
    let (mut waiter, mut news, mut sport) = (
        login(&leader, "ann pw").await?,
        login(&cluster.addr(follower, 0), "ann pw").await?,
        login(&leader, "ann pw").await?,
    );
    let mut sentinel = login(&cluster.sentinel_addr(follower), "ann pw").await?;
    waiter.send(&words("BLPOP jobs 0")).await?;
    news.reply_to("SUBSCRIBE news").await?;
    sport.reply_to("SUBSCRIBE sport").await?;
    admin.expect_reply("ACL SETUSER ann resetchannels &news", "OK").await?;
    admin.reply_to("PUBLISH sport secret").await?;
    admin.reply_to("PUBLISH news public").await?;
    ensure!(is_closed(&mut sport).await && news.receive().await?.to_string().contains("public"));
    wait::until("the client waits", async || admin.expect_reply("CLIENT LIST", "cmd=blpop user=ann").await)
        .await?;
    let mut own = login(&leader, "ann pw").await?;
    own.expect_reply("ACL DELUSER ann bob", "1").await?;
    for connection in [&mut own, &mut waiter, &mut news, &mut sentinel] {
        ensure!(is_closed(connection).await);
    }
    let replies = admin.pipeline(&["RPUSH jobs 1", "LLEN jobs"].map(words)).await?;
    assert_eq!(replies, [Value::Integer(1), Value::Integer(1)]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_and_a_password_count_at_the_creation_and_when_they_have_changed() -> Result<()> {
    let shape =
        Shape { settings: vec![KEEP_CONNECTIONS.to_owned()], ..Shape::standalone(2, "quorum-memory") };
    let mut cluster = Cluster::prepare(binary::kvorum(), shape)?;
    let (file, config) = (cluster.server_dir(1).join("users.acl"), cluster.server_dir(1).join("kvorum.toml"));
    std::fs::write(&file, "user ann on >pw ~* +@all\n")?;
    cluster.configure(1, &["aclfile = \"users.acl\"", "requirepass = \"first\""])?;
    cluster.spawn_founders().await?;
    succeed(&mut cluster.create())?;
    let admits = async |cluster: &mut Cluster, credentials: &str| {
        let works = async |cluster: &mut Cluster| {
            for number in [1, 2] {
                // A change goes through the meta group, behind any that the server has offered.
                login(&cluster.addr(number, 0), credentials)
                    .await?
                    .expect_reply("ACL DELUSER none", "0")
                    .await?;
            }
            Ok(())
        };
        cluster.wait(credentials, works).await
    };
    admits(&mut cluster, "ann pw").await?;
    admits(&mut cluster, "first").await?;
    let differ = async |cluster: &mut Cluster| {
        ensure!(
            http::get(&cluster.http_addr(2), "/console/overview")
                .await?
                .body
                .contains("differ in requirepass")
        );
        Ok(())
    };
    cluster.wait("the console names the difference", differ).await?;
    let mut admin = login(&cluster.addr(1, 0), "first").await?;
    for line in [
        "ACL SETUSER bob on >pw +@all",
        "ACL SAVE",
        "ACL SETUSER cid on >pw +@all",
        "CONFIG SET requirepass second",
    ] {
        admin.expect_reply(line, "OK").await?;
    }
    let saved = std::fs::read_to_string(&file)?;
    ensure!(saved.contains("user bob on #") && !saved.contains(">pw"), "{saved}");
    cluster.stop(1).await?;
    cluster.spawn(1)?;
    admits(&mut cluster, "cid pw").await?;
    admits(&mut cluster, "second").await?;

    let mut admin = login(&cluster.addr(1, 0), "second").await?;
    std::fs::write(&file, "user dan on >pw +@all\nuser eve +nope\n")?;
    admin.expect_reply("ACL LOAD", "users.acl:2: +nope").await?;
    admin.expect_reply("ACL USERS", r#"["ann", "bob", "cid", "default"]"#).await?;
    std::fs::write(&file, "user dan on >pw +@all\n")?;
    admin.expect_reply("ACL LOAD", "OK").await?;
    login(&cluster.addr(2, 0), "second").await?.expect_reply("ACL USERS", r#"["dan", "default"]"#).await?;
    cluster.stop(1).await?;
    std::fs::write(&config, std::fs::read_to_string(&config)?.replace("first", "third"))?;
    cluster.spawn(1)?;
    admits(&mut cluster, "third").await?;
    admits(&mut cluster, "dan pw").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_asks_for_rights_and_guesses_are_slow() -> Result<()> {
    let cluster = standalone(1, &[]).await?;
    let mut admin = cluster.connect(1, 0).await?;
    for line in [
        "ACL SETUSER ops on >pw +client|list +slowlog|get %R~*",
        "ACL SETUSER graphs on >pw +info",
        "CONFIG SET requirepass top-secret",
    ] {
        admin.expect_reply(line, "OK").await?;
    }
    let user = |name: &str| format!("X-Kvorum-User: {name}\r\nX-Kvorum-Password: pw\r\n");
    let details =
        [("", 401), ("X-Kvorum-Password: top-secret\r\n", 200), (&user("ops"), 200), (&user("graphs"), 403)];
    for (headers, expected) in details {
        assert_eq!(status(&cluster, "/console/details", headers).await?, expected, "{headers}");
    }
    let began = Instant::now();
    for addr in [cluster.addr(1, 0), cluster.sentinel_addr(1)] {
        let replies = Connection::open(&addr).await?.pipeline(&vec![words("AUTH ops guess"); 5]).await?;
        ensure!(replies.iter().all(|reply| reply.to_string().contains("WRONGPASS")));
    }
    ensure!(
        began.elapsed() >= Duration::from_millis(750) && cluster.log(1).contains("authentication failed")
    );
    admin.expect_reply("ACL LOG", r#""count", (integer) 10, "reason", "auth""#).await?;
    let metrics = Exposition::parse(&http::get(&cluster.http_addr(1), "/metrics").await?.body)?;
    assert_eq!(metrics.value("kvorum_acl_denied_total", &[("reason", "auth")]), 10.0);

    admin.expect_reply("CONFIG SET http-auth yes", "OK").await?;
    // graphs:pw
    let basic = "Authorization: Basic Z3JhcGhzOnB3\r\n";
    for (path, headers, expected) in [
        ("/metrics", "", 401),
        ("/", "", 401),
        ("/events", &user("ops"), 403),
        ("/metrics", basic, 200),
        ("/healthz", "", 200),
    ] {
        assert_eq!(status(&cluster, path, headers).await?, expected, "{path} {headers}");
    }
    succeed(&mut cluster.kvorum(&[
        "top",
        "--server",
        &cluster.http_addr(1),
        "--user",
        "graphs",
        "--pass",
        "pw",
    ]))?;

    let replies = admin
        .pipeline(
            &["MULTI", "CONFIG GET requirepass", "ACL GENPASS", "ACL SETUSER x", "SET k v", "EXEC"]
                .map(words),
        )
        .await?;
    ensure!(
        replies[5].to_string().starts_with(r#"[["requirepass", "(redacted)"], (error)"#),
        "{}",
        replies[5]
    );
    admin.expect_reply("ACL GETUSER x", "nil").await?;
    admin.expect_reply("CONFIG GET requirepass", "top-secret").await?;
    let found = std::process::Command::new("grep").args(["-rl", "top-secret"]).arg(cluster.dir()).output()?;
    ensure!(found.status.code() == Some(1), "{}", String::from_utf8_lossy(&found.stdout));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_client_that_loses_its_permission_gets_no_data() -> Result<()> {
    let cluster = standalone(2, &[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let leader = cluster.leader(0).await?;
    let mut admin = cluster.connect_endpoint(1).await?;
    let workers = [
        Connection::open(&leader).await?,
        cluster.connect_endpoint(1).await?,
        cluster.connect_endpoint(2).await?,
        proxy.connect().await?,
    ];
    admin.reply_to("TS.ADD series 1 1").await?;
    for (way, mut worker) in workers.into_iter().enumerate() {
        for (command, rule) in [("BLPOP jobs 0", "-blpop"), ("TS.READ series 0 BLOCK 0 2", "resetkeys")] {
            let user = format!("worker{way}{rule}");
            admin.expect_reply(&format!("ACL SETUSER {user} on >pw ~* &* +@all"), "OK").await?;
            worker.expect_reply(&format!("AUTH {user} pw"), "OK").await?;
            worker.send(&words(command)).await?;
            let mut on_leader = Connection::open(&leader).await?;
            wait::until("it blocks", async || {
                on_leader.expect_reply("INFO clients", "total_blocking_keys:1").await
            })
            .await?;
            let revoke = format!("ACL SETUSER {user} {rule}");
            let replies = admin.pipeline(&[revoke.as_str(), "RPUSH jobs 1", "DEL jobs"].map(words)).await?;
            assert_eq!(replies[2], Value::Integer(1), "{user} has taken the job");
            let reply = worker.receive_within(TIMEOUT).await?.context("no reply")?.to_string();
            ensure!(reply.contains("NOPERM"), "{user}: {reply}");
            on_leader.expect_reply("ACL LOG 1", &user).await?;
        }
    }
    Ok(())
}
