//! The example user of `docs/deploy/users.md`, with the requests of the client libraries in `docs/develop/clients.md`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use kvorum_resp::{RequestDecoder, RequestLimits};
use kvorum_testkit::os::binary::workspace;
use kvorum_testkit::{Connection, Shape, golden, wait};

use crate::support::{call, expect, leader, start};

/// What libraries need beyond the recorded handshakes.
const DATA_REQUESTS: [&str; 6] = [
    // StackExchange.Redis
    "SUBSCRIBE __Booksleeve_MasterChanged",
    // BullMQ
    "CLIENT LIST",
    // rueidis
    "CLIENT TRACKING ON OPTIN",
    // Redisson
    "DEL {shop:limiter}:permits redisson_unlock_latch:{shop:lock}:1",
    "SUBSCRIBE redisson_lock__channel:{shop:lock}",
    "PUBLISH {shop:queue}:channel 0",
];
const SENTINEL_REQUESTS: [&str; 4] = [
    // rueidis
    "CLIENT TRACKING ON OPTIN",
    "SUBSCRIBE +sentinel +slave -sdown +sdown +switch-master +reboot",
    // node-redis
    "PSUBSCRIBE switch-master [-+]sdown +slave +sentinel [-+]odown +slave-reconf-done",
    // Lettuce
    "PSUBSCRIBE *",
];

fn documented_rules() -> Result<String> {
    let manual = std::fs::read_to_string(workspace().join("docs/deploy/users.md"))?.replace("\\\n", " ");
    let found = manual.lines().find_map(|line| line.split_once("shop on '>a long password' "));
    Ok(Vec::from_iter(found.context("the example user")?.1.split_whitespace()).join(" ").replace('\'', ""))
}

/// The distinct requests of recorded handshakes, apart from those that set or send the default user's password.
fn recorded_requests(folders: &[&str]) -> Result<BTreeSet<Vec<Vec<u8>>>> {
    let mut requests = BTreeSet::new();
    for folder in folders {
        for script in golden::Script::all(&workspace().join("tests/handshakes").join(folder))? {
            let bytes = script.request_bytes();
            let mut decoder = RequestDecoder::default();
            decoder.buffer(bytes.len()).extend_from_slice(&bytes);
            while let Some(args) =
                decoder.next(RequestLimits { bulk_bytes: 1024, unauthenticated: false }).expect("valid RESP")
            {
                if !args.iter().any(|arg| matches!(*arg, b"AUTH" | b"requirepass")) {
                    let prefixed = args.iter().map(|arg| {
                        if matches!(*arg, b"bar" | b"k") { b"shop:1".to_vec() } else { arg.to_vec() }
                    });
                    requests.insert(prefixed.collect());
                }
            }
        }
    }
    ensure!(requests.len() > 10, "{requests:?}");
    Ok(requests)
}

async fn log_in(addr: &str) -> Result<Connection> {
    let mut connection = Connection::open(addr).await?;
    expect(&mut connection, &[("AUTH shop secret", "OK")]).await?;
    Ok(connection)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_user_may_do_what_client_libraries_need() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-memory")).await?;
    let mut admin = leader(&cluster).await?;
    expect(&mut admin, &[(&format!("ACL SETUSER shop on >secret {}", documented_rules()?), "OK")]).await?;
    let data = cluster.addr(1, 0);
    let sentinel = cluster.sentinel_addr(1);
    for (addr, folders, further) in [
        (&data, &["standalone", "cluster"][..], &DATA_REQUESTS[..]),
        (&sentinel, &["sentinel"], &SENTINEL_REQUESTS),
    ] {
        for request in recorded_requests(folders)? {
            let mut connection = log_in(addr).await?;
            let reply = if request == [&b"HELLO"[..], b"3"] {
                connection.hello3().await?
            } else {
                connection.call(&request).await?
            };
            // StackExchange.Redis works without CONFIG GET, which would reveal `requirepass`.
            let is_denied = reply.error().is_some_and(|text| text.starts_with("NOPERM"));
            assert_eq!(is_denied, request[0] == b"CONFIG", "{}: {reply}", request.join(&b' ').escape_ascii());
        }
        for line in further {
            let reply = call(&mut log_in(addr).await?, line).await?;
            ensure!(!reply.starts_with("(error)"), "{line}: {reply}");
        }
    }
    for (addr, line) in [
        (&data, "GET hr:1"),
        (&data, "PSUBSCRIBE *"),
        (&data, "SUBSCRIBE +switch-master"),
        (&sentinel, "SENTINEL FAILOVER mymaster"),
        (&sentinel, "PUBLISH __sentinel__:hello x"),
    ] {
        ensure!(call(&mut log_in(addr).await?, line).await?.contains("NOPERM"), "{line}");
    }

    let mut subscriber = log_in(&sentinel).await?;
    call(&mut subscriber, "PSUBSCRIBE *").await?;
    expect(&mut admin, &[("ACL SETUSER shop resetchannels -@json", "OK")]).await?;
    ensure!(call(&mut subscriber, "PING").await?.contains("pong"));
    expect(&mut admin, &[("ACL SETUSER shop -sentinel", "OK")]).await?;
    wait::until("the subscriber is disconnected", async || call(&mut subscriber, "PING").await.is_err())
        .await?;
    ensure!(call(&mut log_in(&sentinel).await?, "PSUBSCRIBE *").await?.contains("NOPERM"));
    Ok(())
}
