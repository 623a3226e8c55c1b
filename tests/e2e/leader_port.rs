//! The relay that serves the endpoint port and the unix socket below feature level 3.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::dev::Playground;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Network, Shape, Value};
use tokio::net::{TcpSocket, UnixStream};

/// A cluster at level 2, because its last server runs an earlier version.
async fn start(shape: Shape) -> Result<Cluster> {
    let settings = ["leader-balance = false", "failover-hold-ms = 60000"].map(str::to_owned).into();
    let mut cluster =
        Cluster::prepare(binary::kvorum(), Shape { settings, ..shape.with_leader_endpoints() })?;
    let earlier = binary::at_level(cluster.dir(), 2)?;
    cluster.set_program(cluster.numbers().last().context("a server")?, &earlier);
    cluster.spawn_founders().await?;
    succeed(&mut cluster.create())?;
    cluster.ready().await?;
    Ok(cluster)
}

/// The servers of the leader and of a follower.
async fn roles(cluster: &Cluster) -> Result<(u16, u16)> {
    let leader = cluster.server_of(&cluster.leader(0).await?);
    Ok((leader, leader % 3 + 1))
}

async fn is_closed(connection: &mut Connection) -> bool {
    connection.receive_within(TIMEOUT).await.is_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_server_reaches_the_leader_with_all_that_a_connection_can_do() -> Result<()> {
    let cluster = start(Shape::standalone(3, "quorum-memory")).await?;
    let mut direct = Connection::open(&cluster.leader(0).await?).await?;
    let large = "x".repeat(3 << 20);
    for server in cluster.numbers() {
        let tcp = Connection::open(&cluster.leader_port(server)).await?;
        let unix = Connection::over(UnixStream::connect(cluster.unix_socket(server)).await?);
        for mut client in [tcp, unix] {
            let requests = ["SELECT 1", "DEL n", "WATCH n", "MULTI", "INCR n", "EXEC", "SELECT 0"].map(words);
            assert_eq!(client.pipeline(&requests).await?[5], Value::Array(vec![Value::Integer(1)]));
            assert_eq!(
                client.call(&["EVAL", "return redis.call('SET', 'k', ARGV[1])", "0", &large]).await?,
                Value::ok()
            );
            ensure!(client.call(&["GET", "k"]).await? == Value::bulk(&large));
            client.send(&words("BLPOP jobs 0")).await?;
            direct.call(&words("RPUSH jobs one")).await?;
            assert_eq!(client.receive().await?, Value::Array(vec![Value::bulk("jobs"), Value::bulk("one")]));
            client.call(&words("SUBSCRIBE room")).await?;
            direct.call(&words("PUBLISH room hi")).await?;
            assert_eq!(
                client.receive().await?.items().map(|items| items[2].clone()),
                Some(Value::bulk("hi"))
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_keeps_its_address_for_the_list_and_for_limits() -> Result<()> {
    let cluster = start(Shape::standalone(3, "quorum-memory")).await?;
    let (leader, follower) = roles(&cluster).await?;
    cluster.connect(leader, 0).await?.call(&words("CONFIG SET maxclients-per-address 1")).await?;
    let port = cluster.leader_port(follower);
    let connect = async || -> Result<(String, Connection)> {
        let socket = TcpSocket::new_v4()?;
        socket.bind("127.0.0.9:0".parse()?)?;
        let stream = socket.connect(port.parse()?).await?;
        Ok((stream.local_addr()?.to_string(), Connection::over(stream)))
    };
    let (address, mut first) = connect().await?;
    let info = first.call(&words("CLIENT INFO")).await?.text().context("a text")?;
    ensure!(info.contains(&format!(" addr={address} laddr={port} ")), "{info}");
    let refusal = connect().await?.1.receive().await?;
    ensure!(refusal.error().is_some_and(|error| error.contains("maxclients-per-address")), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_leader_closes_connections_between_requests() -> Result<()> {
    let cluster = start(Shape::standalone(3, "quorum-memory")).await?;
    let mut clients = Vec::new();
    for server in cluster.numbers() {
        for first in ["PING", "SUBSCRIBE room"] {
            let mut client = Connection::open(&cluster.leader_port(server)).await?;
            client.call(&words(first)).await?;
            clients.push(client);
        }
    }
    let (leader, _) = roles(&cluster).await?;
    let mut begun = Connection::open(&cluster.leader_port(leader)).await?;
    begun.call(&["PING"]).await?;
    begun.send_raw(b"*2\r\n$4\r\nINCR\r\n").await?;
    cluster.handover(0)?;
    for client in &mut clients {
        ensure!(is_closed(client).await);
    }
    assert_eq!(begun.ask_within(TIMEOUT, b"$1\r\nn\r\n").await?, Value::Integer(1));
    ensure!(is_closed(&mut begun).await);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_connections_wait_through_the_election_after_a_leader_hangs_or_dies() -> Result<()> {
    let mut cluster = start(Shape::standalone(3, "quorum-fsync")).await?;
    let mut count = 0;
    for hangs in [true, false] {
        let (leader, follower) = roles(&cluster).await?;
        let mut old = Connection::open(&cluster.leader_port(follower)).await?;
        assert_eq!(old.call(&["INCR", "n"]).await?, Value::Integer(count + 1));
        if hangs {
            cluster.freeze(leader)?
        } else {
            cluster.kill(leader)?
        }
        let began = Instant::now();
        let mut new = Connection::open(&cluster.leader_port(follower)).await?;
        assert_eq!(new.call(&["INCR", "n"]).await?, Value::Integer(count + 2));
        eprintln!("leader_port: hangs: {hangs}: the first write after {:?}", began.elapsed());
        ensure!(is_closed(&mut old).await);
        count += 2;
        // The killed server has left its socket file behind.
        if hangs {
            cluster.thaw(leader)?
        } else {
            cluster.spawn(leader)?
        }
        cluster.caught_up().await?;
        let mut unix = Connection::over(UnixStream::connect(cluster.unix_socket(leader)).await?);
        assert_eq!(unix.call(&["GET", "n"]).await?, Value::bulk(count.to_string()));
    }
    let (leader, follower) = roles(&cluster).await?;
    cluster.connect(follower, 0).await?.call(&words("CONFIG SET failover-hold-ms 300")).await?;
    cluster.kill_together(&[leader, follower % 3 + 1])?;
    let refusal = Connection::open(&cluster.leader_port(follower)).await?.call(&["INCR", "n"]).await?;
    ensure!(refusal.error().is_some_and(|error| error.starts_with("CLUSTERDOWN ")), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_survives_the_upgrade_and_closes_in_a_partial_partition() -> Result<()> {
    let mut cluster =
        start(Shape { network: Network::Proxied, ..Shape::standalone(3, "quorum-memory") }).await?;
    super::upgrade::restart_with_this_version(&mut cluster, 3).await?;
    let (leader, follower) = roles(&cluster).await?;
    let mut relayed = cluster.connect_endpoint(follower).await?;
    relayed.call(&words("CLIENT SETNAME relayed")).await?;
    let mut old_subscriber = cluster.connect_endpoint(follower).await?;
    old_subscriber.call(&words("SUBSCRIBE room")).await?;
    let denial = relayed.call(&words("ACL SETUSER ann -@json")).await?;
    ensure!(denial.to_string().contains("upgrade --finish"), "0.2 would disable this user: {denial}");
    for line in ["JSON.SET doc $ 1", "BF.EXISTS filter a", "ACL SETUSER ann -json.set"] {
        let reply = relayed.call(&words(line)).await?;
        ensure!(reply.to_string().contains("upgrade --finish"), "{line}: {reply}");
    }
    for line in ["MODULE LIST", "INFO modules", "HELLO 2"] {
        let modules = relayed.call(&words(line)).await?.to_string();
        ensure!(modules.contains("timeseries") && !modules.contains("ReJSON"), "{modules}");
    }
    succeed(&mut cluster.kvorum(&[
        "cluster",
        "upgrade",
        "--finish",
        "--server",
        &cluster.peer_addr(follower),
    ]))?;

    let mut new_subscriber = cluster.connect_endpoint(follower).await?;
    new_subscriber.call(&words("SUBSCRIBE room")).await?;
    let mut linked = cluster.connect_endpoint(follower).await?;
    for (count, client) in (1..).zip([&mut relayed, &mut linked]) {
        assert_eq!(client.call(&words("INCR n")).await?, Value::Integer(count));
        assert_eq!(client.call(&words("PUBLISH room hi")).await?, Value::Integer(2));
        let list = client.call(&words("CLIENT LIST")).await?.to_string();
        assert_eq!((list.matches("name=relayed").count(), list.matches(" sub=1").count()), (1, 2), "{list}");
    }

    cluster.inflict(&Fault::Cut(vec![(leader, follower), (follower, leader)]))?;
    relayed.send(&words("GET n")).await?;
    ensure!(is_closed(&mut relayed).await);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_cluster_mode_the_port_says_why_it_does_not_work() -> Result<()> {
    let cluster = start(Shape { servers: 1, ..Shape::default() }).await?;
    let refusal = Connection::open(&cluster.leader_port(1)).await?.call(&["GET", "k"]).await?;
    ensure!(refusal.error().is_some_and(|error| error.contains("upgrade")), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_playground_opens_leader_ports() -> Result<()> {
    let (dir, ports) = (tempfile::tempdir()?, PortBlock::take()?);
    let (base, first) = (ports.base().to_string(), ports.sentinel().to_string());
    let flags = ["--base-port", &base, "--sentinel-port", "0", "--leader-port", &first];
    let playground = Playground::start(dir.path(), &[&["--mode", "standalone"], &flags[..]].concat())?;
    ensure!(playground.said().contains(&format!("redis-cli -p {first}")), "{}", playground.said());
    for n in 0..3 {
        let mut client = Connection::open(&format!("127.0.0.1:{}", ports.sentinel() + n)).await?;
        assert_eq!(client.call(&["INCR", "n"]).await?, Value::Integer(i64::from(n) + 1));
    }
    ensure!(playground.interrupt()?.0.success());
    Ok(())
}
