//! Unmodified client libraries with one URL in front of three shards.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::Result;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary;
use kvorum_testkit::{Proxy, Shape};
use redis::Commands;
use tokio::net::{TcpListener, TcpStream};

use super::start;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_clients_and_cluster_clients_need_only_one_address() -> Result<()> {
    let balancer = TcpListener::bind("127.0.0.1:0").await?;
    let public = balancer.local_addr()?.to_string();
    let mut cluster = start(Shape::default(), &[&format!("endpoint-announce = \"{public}\"")]).await?;
    tokio::spawn(forward(balancer, [cluster.leader_port(1), cluster.leader_port(2)]));
    let proxy = Proxy::start(&cluster, &[]).await?;
    python("plain", &public)?;
    python("plain", &proxy.addr())?;
    python("cluster", &public)?;
    let mut cluster_client =
        redis::cluster::ClusterClient::new([format!("redis://{public}")])?.get_connection()?;
    for key in keys() {
        assert_eq!(cluster_client.incr::<_, _, i64>(key, 1)?, 1);
    }

    // A plain connection of redis-rs neither retries nor reconnects.
    let mut connections = Vec::new();
    for url in [format!("redis://{public}"), format!("redis://{}/?protocol=resp3", proxy.addr())] {
        let mut connection = redis::Client::open(url)?.get_connection()?;
        redis_rs(&mut connection)?;
        connections.push(connection);
    }
    cluster.transfer(0, 3).await?;
    cluster.kill(3)?;
    connections.iter_mut().try_for_each(redis_rs)
}

fn python(kind: &str, addr: &str) -> Result<()> {
    let mut python = Command::new(binary::python()?);
    python.arg("-B").arg(binary::workspace().join("tests/compat/programs/sharded_url.py"));
    assert_eq!(succeed(python.args([kind, &format!("redis://{addr}")]))?, "ok\n");
    Ok(())
}

fn keys() -> Vec<String> {
    (0..50).map(|number| format!("rs:{number}")).collect()
}

fn redis_rs(connection: &mut redis::Connection) -> Result<()> {
    let keys = keys();
    connection.mset::<_, _, ()>(&keys.iter().zip(0..).collect::<Vec<_>>())?;
    let mut pipeline = redis::pipe();
    for key in &keys {
        pipeline.incr(key, 1);
    }
    let incremented: Vec<usize> = (1..=keys.len()).collect();
    assert_eq!(pipeline.query::<Vec<usize>>(connection)?, incremented);
    assert_eq!(connection.mget::<_, Vec<usize>>(&keys)?, incremented);
    let scanned = connection.scan::<String>()?.collect::<Result<BTreeSet<_>, _>>()?;
    assert_eq!(scanned, keys.iter().cloned().collect());
    assert_eq!(connection.del::<_, usize>(&keys)?, keys.len());
    Ok(())
}

/// A TCP load balancer that uses its backends in turn.
async fn forward(listener: TcpListener, backends: [String; 2]) -> Result<()> {
    for backend in backends.iter().cycle() {
        let (mut client, _) = listener.accept().await?;
        let mut server = TcpStream::connect(backend).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
    Ok(())
}
