//! TLS for clients and between servers: turning it on under load, unmodified clients, and each guard.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::{Outcome, http};
use kvorum_testkit::cluster::dev::Playground;
use kvorum_testkit::cluster::{succeed, tls};
use kvorum_testkit::os::binary;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::{Cluster, Connection, Shape, Value, wait};
use kvorum_tls::{Authority, Dialer};
use redis::IntoConnectionInfo;
use redis::sentinel::{SentinelClientBuilder, SentinelServerType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A cluster that is created with a secret, and takes clients with and without TLS.
async fn start(shape: Shape) -> Result<(Cluster, Authority)> {
    let settings = [&tls::SETTINGS[..], &["tls = \"optional\"", "leader-balance = false"]].concat();
    let mut cluster = Cluster::prepare(
        binary::kvorum(),
        Shape { settings: settings.into_iter().map(str::to_owned).collect(), ..shape },
    )?;
    let authority = cluster.make_tls_files()?;
    cluster.bring_up().await?;
    Ok((cluster, authority))
}

/// Sends a command to every running server.
async fn on_all(cluster: &Cluster, line: &str) -> Result<()> {
    for number in cluster.running() {
        let reply =
            cluster.connect_tls(&cluster.addr(number, 0), Some("server")).await?.call(&words(line)).await?;
        ensure!(reply == Value::ok(), "{line}: {reply}");
    }
    Ok(())
}

/// The error of a command that must fail.
fn refusal(command: &mut Command) -> Result<String> {
    succeed(command)
        .err()
        .map(|error| format!("{error:#}"))
        .with_context(|| format!("{command:?} has succeeded"))
}

fn status(cluster: &Cluster, number: u16) -> Command {
    cluster.kvorum(&["cluster", "status", "--json", "--server", &cluster.peer_addr(number)])
}

fn port_of(addr: &str) -> String {
    addr.rsplit(':').next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_nothing_to_all_required_and_through_a_rotation_without_a_failed_command() -> Result<()> {
    // The last checks use direct connections to the leader, which must not move back after a restart.
    let settings = vec!["leader-balance = false".to_owned()];
    let mut cluster = Cluster::start(Shape { settings, ..Shape::default() }).await?;
    let is_over = Arc::new(AtomicBool::new(false));
    let (mut client, ends) = (cluster.client(), Arc::clone(&is_over));
    let load = tokio::spawn(async move {
        let mut count = 0;
        while count < 100 || !ends.load(Ordering::Relaxed) {
            count += 1;
            for key in ["a", "b", "c"] {
                let outcome = client.call(&["INCR", key]).await;
                ensure!(outcome == Outcome::Ok(Value::Integer(count)), "{outcome:?}");
            }
        }
        Ok(count)
    });
    cluster.make_tls_files()?;
    let secure =
        |cluster: &Cluster| cluster.kvorum(&["cluster", "secure", "--server", &cluster.peer_addr(1)]);
    let restart = async |cluster: &mut Cluster, number| {
        cluster.stop(number).await?;
        cluster.spawn(number)?;
        cluster.ready().await?;
        cluster.caught_up().await
    };
    for number in cluster.numbers() {
        let said = refusal(&mut secure(&cluster))?;
        ensure!(said.contains("does not use TLS"), "{said}");
        succeed(status(&cluster, 2).env_remove("KVORUM_CLUSTER_SECRET_FILE"))?;
        cluster.configure(number, &[&tls::SETTINGS[..], &["tls = \"optional\""]].concat())?;
        restart(&mut cluster, number).await?;
    }
    succeed(&mut secure(&cluster))?;

    let (secret, old) = (cluster.tls_file("secret"), cluster.tls_file("old"));
    std::fs::copy(&secret, &old)?;
    for (steps, step) in (1..).zip(["add", "switch", "drop"]) {
        succeed(cluster.kvorum(&["secret", "--rotate", step]).arg(&secret))?;
        let have_it = async |cluster: &mut Cluster| {
            ensure!(
                cluster
                    .numbers()
                    .all(|number| cluster.log(number).matches("reloaded the TLS files").count() == steps)
            );
            Ok(())
        };
        cluster.wait(step, have_it).await?;
    }
    restart(&mut cluster, 1).await?;
    for number in cluster.numbers() {
        let said = refusal(status(&cluster, number).env("KVORUM_CLUSTER_SECRET_FILE", &old))?;
        ensure!(said.contains("cluster secret mismatch"), "{said}");
        let said = refusal(status(&cluster, number).env_remove("KVORUM_CLUSTER_SECRET_FILE"))?;
        ensure!(said.contains("--cluster-secret-file"), "{said}");
    }

    // The application moves to TLS, and then the servers require it.
    let leader = cluster.leader(0).await?;
    let (mut plain, mut encrypted) =
        (Connection::open(&leader).await?, cluster.connect_tls(&leader, None).await?);
    is_over.store(true, Ordering::Relaxed);
    let count = load.await??;
    // In TLS 1.3 the client finishes the handshake first. A reply shows that the server has finished, too.
    encrypted.call(&["PING"]).await?;
    let list = plain.call(&words("CLIENT LIST")).await?.to_string();
    ensure!(list.matches("tls=1").count() == 1, "{list}");
    on_all(&cluster, "CONFIG SET tls required").await?;
    for (n, connection) in (1..).zip([&mut plain, &mut encrypted]) {
        assert_eq!(connection.call(&words("INCR b")).await?, Value::Integer(count + n));
    }

    // A server that has lost its secret does not start.
    cluster.stop(3).await?;
    let config = cluster.server_dir(3).join("kvorum.toml");
    std::fs::write(&config, std::fs::read_to_string(&config)?.replace(tls::SETTINGS[0], ""))?;
    cluster.spawn(3)?;
    ensure!(
        !cluster.exit_of(3).await?.success() && cluster.log(3).contains("requires TLS between its servers")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_guard_refuses_clearly_while_others_are_served() -> Result<()> {
    let (mut cluster, authority) =
        start(Shape { leader_ports: true, spares: 1, ..Shape::standalone(2, "quorum-memory") }).await?;
    let leader = cluster.leader(0).await?;
    let follower = cluster.server_of(&leader) % 2 + 1;
    cluster.issue(&authority, "client", false)?;
    cluster.issue(&authority, "expired", true)?;
    cluster.issue(&Authority::new("foreign")?, "foreign", false)?;
    on_all(
        &cluster,
        &format!("CONFIG SET tls required tls-ca-cert-file {}", cluster.tls_file("ca.crt").display()),
    )
    .await?;
    let ports =
        [leader.clone(), cluster.leader_port(1), cluster.leader_port(2), cluster.sentinel_addr(follower)];

    let mut halves = Vec::new();
    for addr in ports
        .iter()
        .chain(&[cluster.http_addr(1), cluster.peer_addr(1), cluster.peer_addr(2)])
        .cycle()
        .take(70)
    {
        let mut half = TcpStream::connect(addr).await?;
        half.write_all(&[0x16, 3, 1, 2, 0, 1]).await?;
        halves.push(half);
    }
    let ping = async |cluster: &Cluster, addr: &str, certificate| {
        anyhow::Ok(cluster.connect_tls(addr, certificate).await?.call(&["PING"]).await?.to_string())
    };
    for addr in &ports {
        let reply = Connection::open(addr).await?.call(&["PING"]).await?;
        ensure!(reply.to_string().contains("DENIED This server requires TLS"), "{addr}: {reply}");
        for (certificate, alert) in [
            (None, "CertificateRequired"),
            (Some("expired"), "CertificateExpired"),
            (Some("foreign"), "UnknownCA"),
        ] {
            let outcome = ping(&cluster, addr, certificate).await;
            ensure!(
                outcome.as_ref().is_err_and(|error| error.to_string().contains(alert)),
                "{addr} {certificate:?}: {outcome:?}"
            );
        }
        assert_eq!(ping(&cluster, addr, Some("client")).await?, "PONG");
    }
    let value = "x".repeat(5 << 20);
    let mut relayed = cluster.connect_tls(&cluster.leader_port(follower), Some("client")).await?;
    relayed.call(&["SET", "large", &value]).await?;
    ensure!(relayed.call(&words("GET large")).await? == Value::bulk(&value));
    ensure!(relayed.call(&words("CLIENT INFO")).await?.to_string().contains("tls=1"));

    let page = http::send(&cluster.http_addr(1), b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await?;
    ensure!(page.status == 400 && page.body.contains("https://"), "{page:?}");
    let files = [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")];
    let flags = files.map(|(flag, name)| format!("{flag}={}", cluster.tls_file(name).display()));
    succeed(cluster.kvorum(&["top", "--server", &cluster.http_addr(1)]).args(&flags))?;
    succeed(cluster.kvorum(&["clients", "--measure-ms=1", "--connect", &leader]).args(&flags))?;
    succeed(cluster.kvorum(&["healthcheck", "--config"]).arg(cluster.server_dir(1).join("kvorum.toml")))?;
    let on_its_machine = |words: &[&str]| {
        let mut command = cluster.kvorum(words);
        command.env("KVORUM_CONFIG", cluster.server_dir(1).join("kvorum.toml")).env("KVORUM_TLS", "required");
        succeed(command.env("KVORUM_TLS_CA_CERT_FILE", cluster.tls_file("ca.crt")))
    };
    on_its_machine(&["healthcheck", "--ready", "--timeout-ms=20000"])?;
    on_its_machine(&["top", &flags[1], &flags[2]])?;

    // The server must refuse a client's certificate, also when the client does not check the server's.
    let unchecked = "import socket, ssl, sys
tls = ssl._create_unverified_context(certfile=sys.argv[2], keyfile=sys.argv[3])
tls.wrap_socket(socket.create_connection(('127.0.0.1', sys.argv[1]))).recv(1)";
    let mut python = Command::new(binary::python()?);
    python.args(["-c", unchecked, &port_of(&cluster.peer_addr(1))]);
    let said = refusal(python.args(["client.crt", "client.key"].map(|name| cluster.tls_file(name))))?;
    ensure!(said.contains("alert unknown ca"), "{said}");
    let config = cluster.server_dir(3).join("kvorum.toml");
    succeed(cluster.kvorum(&["secret"]).arg(cluster.tls_file("other")))?;
    std::fs::write(&config, std::fs::read_to_string(&config)?.replace("tls/secret", "tls/other"))?;
    cluster.spawn(3)?;
    cluster.listens(3).await?;
    let said = refusal(&mut cluster.kvorum(&[
        "cluster",
        "join",
        "--server",
        &cluster.peer_addr(1),
        "--new",
        &cluster.peer_addr(3),
    ]))?;
    ensure!(said.contains("cluster secret mismatch"), "{said}");
    cluster.kill(3)?;

    // A change that cannot work changes nothing. New files count without a restart.
    let mut admin = cluster.connect_tls(&leader, Some("client")).await?;
    let reply = admin
        .call(&words(&format!(
            "CONFIG SET tls optional tls-key-file {}",
            cluster.tls_file("client.key").display()
        )))
        .await?;
    ensure!(reply.to_string().contains("private key does not match the certificate"), "{reply}");
    ensure!(admin.call(&words("CONFIG GET tls")).await?.to_string().contains("required"));
    on_all(&cluster, "CONFIG SET tls-auth-clients no tls-protocols TLSv1.2").await?;
    let next = Authority::new("next")?;
    cluster.issue(&next, "server", false)?;
    std::fs::write(cluster.tls_file("ca.crt"), next.certificate())?;
    cluster
        .wait("the new certificate counts", async |cluster: &mut Cluster| {
            ping(cluster, &leader, None).await.map(drop)
        })
        .await?;
    assert_eq!(admin.call(&words("STRLEN large")).await?, Value::Integer(5 << 20));

    for mut half in halves {
        let ended = tokio::time::timeout(wait::TIMEOUT, half.read_to_end(&mut Vec::new())).await;
        ensure!(ended.is_ok(), "half a handshake is kept for ever");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_can_use_the_files_of_a_pki() -> Result<()> {
    let files = [
        ("tls-peer-cert-file", "server.crt"),
        ("tls-peer-key-file", "server.key"),
        ("tls-peer-ca-cert-file", "ca.crt"),
    ];
    let settings = files.map(|(name, file)| format!("{name} = \"../tls/{file}\"")).into();
    let mut cluster =
        Cluster::prepare(binary::kvorum(), Shape { settings, ..Shape::standalone(2, "quorum-memory") })?;
    let authority = cluster.make_tls_files()?;
    std::fs::remove_file(cluster.tls_file("secret"))?;
    cluster.issue(&authority, "expired", true)?;
    cluster.spawn_founders().await?;
    refusal(&mut cluster.create())?;
    let flags = |name: &str| {
        files.map(|(flag, file)| {
            format!("--{flag}={}", cluster.tls_file(&file.replace("server", name)).display())
        })
    };
    refusal(cluster.create().args(flags("expired")))?;
    succeed(cluster.create().args(flags("server")))?;
    cluster.ready().await?;
    assert_eq!(cluster.client().call(&words("SET k v")).await, Outcome::Ok(Value::ok()));
    Ok(())
}

#[test]
fn common_certificate_forms_work_or_have_a_remedy_and_expiry_is_reported() -> Result<()> {
    let ports = PortBlock::take()?;
    let mut python = Command::new(binary::python()?);
    python.arg("-B").arg(binary::workspace().join("tests/deploy/certificates.py"));
    succeed(python.arg(binary::kvorum()).arg(ports.base().to_string())).map(drop)
}

/// redis-cli, redis-py and redis-rs write before and after the leader of the keys `{b}…` is killed.
async fn clients_outlive_a_failover(shape: Shape) -> Result<()> {
    let (mut cluster, _) = start(shape).await?;
    let (is_cluster, leader) =
        (cluster.shape().mode == "cluster", cluster.server_of(&cluster.leader(0).await?));
    on_all(&cluster, "ACL SETUSER app on >pw ~{b}* allchannels +@all -@admin +sentinel +role +cluster")
        .await?;
    on_all(&cluster, "CONFIG SET tls required").await?;
    let mut admin = cluster.connect_tls(&cluster.addr(1, 0), None).await?;
    assert_eq!(admin.call(&words("ACL SETUSER default off")).await?, Value::ok());
    let authority = cluster.tls_file("ca.crt");
    let addrs: Vec<String> = cluster
        .numbers()
        .map(|n| if is_cluster { cluster.addr(n, 0) } else { cluster.sentinel_addr(n) })
        .collect();

    let mut python = Command::new(binary::python()?);
    python.arg(binary::workspace().join("tests/compat/redis_py_tls.py")).arg(&authority).arg(if is_cluster {
        "cluster"
    } else {
        "sentinel"
    });
    let mut python = python
        .args(addrs.iter().map(|addr| port_of(addr)))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let (mut to_python, mut from_python) = (
        python.stdin.take().context("stdin")?,
        BufReader::new(python.stdout.take().context("stdout")?).lines(),
    );

    let certificates =
        redis::TlsCertificates { client_tls: None, root_cert: Some(std::fs::read(&authority)?) };
    let incr = redis::cmd("INCR").arg("{b}rs").clone();
    let mut rust: Box<dyn FnMut() -> redis::RedisResult<i64>> = if is_cluster {
        let urls = addrs.iter().map(|addr| format!("rediss://app:pw@{addr}"));
        // Its blocking connection never looks for another leader by itself.
        let client = redis::cluster::ClusterClient::builder(urls).certs(certificates).build()?;
        Box::new(move || incr.query(&mut client.get_connection()?))
    } else {
        let sentinels =
            addrs.iter().map(|addr| Ok(format!("rediss://{addr}").into_connection_info()?.addr().clone()));
        let mut client = SentinelClientBuilder::new(
            sentinels.collect::<Result<Vec<_>>>()?,
            "mymaster",
            SentinelServerType::Master,
        )?
        .set_client_to_sentinel_tls_mode(redis::TlsMode::Secure)
        .set_client_to_sentinel_certificates(certificates.clone())
        .set_client_to_sentinel_username("app")
        .set_client_to_sentinel_password("pw")
        .set_client_to_redis_tls_mode(redis::TlsMode::Secure)
        .set_client_to_redis_certificates(certificates)
        .set_client_to_redis_username("app")
        .set_client_to_redis_password("pw")
        .build()?;
        Box::new(move || incr.query(&mut client.get_connection()?))
    };
    let cli = |port: &str, line: &str| {
        let mut cli = Command::new("redis-cli");
        cli.args([
            "-c",
            "--no-auth-warning",
            "--user",
            "app",
            "--pass",
            "pw",
            "-p",
            port,
            "--tls",
            "--cacert",
        ])
        .arg(&authority);
        succeed(cli.args(line.split(' ')))
    };
    for round in 1..=2 {
        assert_eq!(from_python.next().context("redis-py has ended")??, "written");
        let writes = async |_: &mut Cluster| {
            ensure!(rust()? == round);
            Ok(())
        };
        cluster.wait("redis-rs writes", writes).await?;
        let writes = async |_: &mut Cluster| {
            let mut port = port_of(&addrs[usize::from(leader % 3)]);
            if !is_cluster {
                port = cli(&port, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster")?
                    .lines()
                    .nth(1)
                    .context("a port")?
                    .to_owned();
            }
            let said = cli(&port, "INCR {b}cli")?;
            ensure!(said.trim() == round.to_string(), "{said}");
            Ok(())
        };
        cluster.wait("redis-cli writes", writes).await?;
        if round == 1 {
            cluster.kill(leader)?;
            writeln!(to_python)?;
        }
    }
    drop(to_python);
    ensure!(python.wait()?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_cluster_outlive_a_failover() -> Result<()> {
    clients_outlive_a_failover(Shape::default()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_sentinel_outlive_a_failover() -> Result<()> {
    clients_outlive_a_failover(Shape::standalone(3, "quorum-fsync")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_playground_prints_commands_that_work_with_its_tls() -> Result<()> {
    let (dir, ports) = (tempfile::tempdir()?, PortBlock::take()?);
    let flags = format!("--servers 2 --shards 1 --base-port {} --sentinel-port 0", ports.base());
    let proxy = format!(" --proxy-port {}", ports.sentinel());
    let with_tls = format!("{proxy} --tls");
    // It begins without TLS, and keeps it once it has it.
    for (more, has_tls) in [(proxy.as_str(), false), (with_tls.as_str(), true), (" --proxy-port 0", true)] {
        let playground =
            Playground::start(dir.path(), &(flags.clone() + more).split(' ').collect::<Vec<_>>())?;
        let said = playground.said();
        let run = |name: &str, more: &str| {
            let line =
                said.lines().find_map(|line| line.trim().strip_prefix(name)).with_context(|| said.clone())?;
            succeed(Command::new("sh").arg("-c").arg(format!("{line} {more}")).current_dir(dir.path()))
        };
        ensure!(
            run("connect ", "CLIENT INFO")?.contains(&format!("tls={}", u8::from(has_tls)))
                && run("status ", "--json")?.contains("leader")
        );
        let mut without = Command::new(binary::kvorum());
        let is_open = succeed(without.args([
            "cluster",
            "status",
            "--json",
            "--server",
            &format!("127.0.0.1:{}", ports.base() + 98),
        ]))
        .is_ok();
        ensure!(is_open != has_tls && said.contains("https://") == has_tls, "{said}");
        // A proxy would add connections of its own to the count.
        if more.contains("--proxy-port 0") {
            let dialer = Dialer::load(Some(&dir.path().join("kvorum-data/tls/ca.crt")), None)?;
            let mut page = dialer
                .connect(TcpStream::connect(("127.0.0.1", ports.base() + 99)).await?, "localhost")
                .await?;
            page.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").await?;
            let mut metrics = String::new();
            page.read_to_string(&mut metrics).await?;
            ensure!(metrics.contains("kvorum_tls_connections_total{outcome=\"accepted\"} 2"), "{metrics}");
        }
        ensure!(playground.interrupt()?.0.success());
    }
    Ok(())
}
