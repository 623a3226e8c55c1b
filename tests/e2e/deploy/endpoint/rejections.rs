//! What follows a rejected SELECT or WATCH on the same connection.

use anyhow::Result;
use kvorum_testkit::cluster::{LENIENT_SELECT, NO_CROSS_SLOT};
use kvorum_testkit::{Connection, Proxy, Shape, wait};

use super::start;

async fn expect(client: &mut Connection, exchanges: &[(&str, &str)]) -> Result<()> {
    for (lines, expected) in exchanges {
        let mut reply = String::new();
        for line in lines.split("; ") {
            reply = client.reply_to(line).await?;
        }
        assert!(reply.contains(expected), "{lines}: {reply}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_select_cannot_flush_another_database() -> Result<()> {
    let cluster = start(Shape { servers: 1, ..Shape::default() }, &[LENIENT_SELECT]).await?;
    let proxy = Proxy::start(&cluster, &["--endpoint-strict-select=false"]).await?;
    for mut client in [proxy.connect().await?, cluster.connect_endpoint(1).await?] {
        expect(
            &mut client,
            &[
                ("CLIENT SETNAME cache; SET session 1; SELECT 16", "(error)"),
                ("FLUSHDB", "the last SELECT"),
                ("MULTI; FLUSHDB; EXEC", "the last SELECT"),
                ("EXISTS session", "(integer) 1"),
                ("SELECT 0; MULTI; SELECT 1; EXEC; FLUSHDB", "the last SELECT"),
                ("SELECT 0; MULTI; SELECT; EXEC; FLUSHDB", "the last SELECT"),
                ("SELECT 0; MULTI; SELECT 16; GET; EXEC; FLUSHDB", "the last SELECT"),
                ("SELECT 0; MULTI; SELECT 0; GET; EXEC; FLUSHDB; EXISTS session", "(integer) 0"),
                ("SELECT 16; SET session 1; SELECT 0; FLUSHDB; EXISTS session", "(integer) 0"),
            ],
        )
        .await?;
        let names_client = |status: serde_json::Value| status["problems"].to_string().contains("name=cache");
        wait::until("the status names the client", async || cluster.status().is_ok_and(names_client)).await?;
    }
    wait::until("both logs name the client", async || {
        [proxy.log(), cluster.log(1)].iter().all(|log| log.contains("name=cache"))
    })
    .await?;

    let strict = Proxy::start(&cluster, &[]).await?;
    expect(
        &mut strict.connect().await?,
        &[
            ("SELECT 16; GET k", "the last SELECT"),
            ("EVAL return 0", "the last SELECT"),
            ("PING", "PONG"),
            ("SELECT 0; SET k v", "OK"),
        ],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_known_cross_slot_watch_aborts_only_transactions_on_its_keys() -> Result<()> {
    let cluster = start(Shape { servers: 1, shards: 1, ..Shape::default() }, &[NO_CROSS_SLOT]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    for mut client in
        [proxy.connect().await?, cluster.connect_endpoint(1).await?, cluster.connect(1, 0).await?]
    {
        expect(
            &mut client,
            &[
                ("WATCH cart stock", "CROSSSLOT"),
                ("MULTI; SET clicks 1; EXEC", "[OK]"),
                ("WATCH cart stock; MULTI; SET cart 1; EXEC", "(nil)"),
                ("WATCH clicks; WATCH cart stock; SET clicks 2; MULTI; SET clicks 1; EXEC", "(nil)"),
            ],
        )
        .await?;
        client.send_raw(b"WATCH cart stock\r\nMULTI\r\n").await?;
        for _ in 0..2 {
            client.receive().await?;
        }
        expect(&mut client, &[("SET clicks 1; EXEC", "(nil)")]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_select_counts_as_rejected_when_its_exec_fails() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-fsync"), &[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    for mut client in [proxy.connect().await?, cluster.connect_endpoint(1).await?] {
        expect(
            &mut client,
            &[
                ("WATCH k; SET k 1; MULTI; SELECT 1; SET k 2; EXEC; FLUSHDB", "OK"),
                ("MULTI; SELECT 1; EXEC now; FLUSHDB", "the last SELECT"),
                ("SELECT 0; SETRANGE large 3000000 x; CONFIG SET maxmemory 1mb", "OK"),
            ],
        )
        .await?;
        wait::until("the shard is full", async || {
            client.run("SET k 1").await.is_ok_and(|reply| reply.error().is_some())
        })
        .await?;
        expect(
            &mut client,
            &[
                ("MULTI; SELECT 1; SET k 1; EXEC", "EXECABORT"),
                ("FLUSHDB", "the last SELECT"),
                ("SELECT 0; DEL large; CONFIG SET maxmemory 0", "OK"),
            ],
        )
        .await?;
    }
    Ok(())
}
