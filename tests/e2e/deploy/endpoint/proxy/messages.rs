//! Pub/sub, MONITOR and administration, also while the server that carries them fails.

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::{Connection, Fault, Nemesis, Proxy, Value, wait};

use super::super::standalone;
use super::{HOLD, home_server, log_in};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_monitors_and_logins_outlive_their_server() -> Result<()> {
    let mut cluster = standalone(&["enable-debug-command = 'yes'"]).await?;
    cluster.connect(1, 0).await?.expect("ACL SETUSER app on >secret ~* &* +@all => OK").await?;
    // With one seed, the other servers are known only from the cluster.
    let proxy = Proxy::start_with_seeds(&cluster, &[cluster.addr(1, 0)], &[HOLD]).await?;
    let mut client = log_in(&proxy, "app secret").await?;
    let mut subscriber = log_in(&proxy, "app secret").await?;
    let mut monitor = log_in(&proxy, "app secret").await?;
    subscriber
        .expect("SUBSCRIBE news => (integer) 1\nPSUBSCRIBE probe* => (integer) 2\nGET k => only (P|S)")
        .await?;
    messages_keep_their_order(&mut client, &mut subscriber).await?;
    info_counts_each_client_once(&proxy, &mut client).await?;
    monitor.expect("MONITOR => OK").await?;
    for key in ["first", "second"] {
        client.run(&format!("GET {key}")).await?;
        // The proxy's own logins are shown too.
        let mut line = String::new();
        while !line.contains("GET") {
            line = monitor.next_reply().await?;
        }
        ensure!(line.contains(key), "each command is shown once: {line}");
    }

    for (round, fault) in [Fault::Freeze, Fault::Kill].into_iter().enumerate() {
        let home = home_server(&cluster, &mut client).await?;
        cluster.inflict(&fault(home))?;
        let mut other = log_in(&proxy, "app secret").await?;
        other.expect("PUBLISH nobody x => (integer) 0").await?;
        ensure!(home_server(&cluster, &mut client).await? != home);
        await_push(&mut client, &format!("PUBLISH probe{round} x"), &mut subscriber, "[\"pmessage\"").await?;
        await_push(&mut client, &format!("INCR monitored{round}"), &mut monitor, "] \"").await?;
        cluster.heal()?;
        cluster.ready().await?;
    }

    subscriber.send(&["RESET"]).await?;
    while subscriber.next_reply().await? != "RESET" {}
    wait::until("the subscription ends", async || client.expect("PUBSUB NUMSUB news => (integer) 0").await)
        .await?;
    subscriber.expect("ACL WHOAMI => default").await?;

    let home = home_server(&cluster, &mut client).await?;
    client.send(&["DEBUG", "SLEEP", "20"]).await?;
    wait::until("the command runs", async || cluster.log(home).contains("DEBUG SLEEP 20")).await?;
    cluster.kill(home)?;
    let reply = client.next_reply().await?;
    ensure!(reply.contains("UNKNOWN"), "{reply}");
    client.expect("PING => PONG").await
}

async fn info_counts_each_client_once(proxy: &Proxy, client: &mut Connection) -> Result<()> {
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(proxy.connect().await?);
    }
    wait::until("INFO counts the proxy's clients", async || {
        let count: usize = info_fields(&client.run("INFO clients").await?)["connected_clients"].parse()?;
        ensure!(count / idle.len() == 1, "{count} clients");
        Ok(())
    })
    .await
}

async fn messages_keep_their_order(client: &mut Connection, subscriber: &mut Connection) -> Result<()> {
    let mut pipeline: Vec<_> = (0..500).map(|n| words(&format!("PUBLISH news {n}"))).collect();
    let script = "EVAL return(redis.call('publish','news',501)) 0";
    pipeline.extend(["MULTI", "SET k v", "PUBLISH news 500", "EXEC", script, "PUBLISH news 502"].map(words));
    let replies = client.pipeline(&pipeline).await?;
    ensure!(
        replies[..500].iter().chain(&replies[504..]).all(|reply| *reply == Value::Integer(1)),
        "{replies:?}"
    );
    assert_eq!(replies[503].to_string(), "[OK, (integer) 1]");
    for n in 0..=502 {
        assert_eq!(subscriber.next_reply().await?, format!("[\"message\", \"news\", \"{n}\"]"));
    }
    Ok(())
}

/// Repeats a command until its first argument reaches the listener. Everything that arrives must contain
/// `pattern`, which a repeated confirmation does not.
async fn await_push(
    client: &mut Connection,
    command: &str,
    listener: &mut Connection,
    pattern: &str,
) -> Result<()> {
    let argument = command.split(' ').nth(1).unwrap_or_default();
    wait::until(command, async || -> Result<()> {
        let reply = client.run(command).await?;
        assert!(reply.integer().is_some(), "{command}: {reply}");
        while let Some(push) = listener.receive_within(std::time::Duration::from_millis(50)).await? {
            assert!(push.to_string().contains(pattern), "{push}");
            if push.to_string().contains(argument) {
                return Ok(());
            }
        }
        anyhow::bail!("it has not arrived")
    })
    .await
}
