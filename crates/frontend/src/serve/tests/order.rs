//! The order of requests, effects and replies.

use super::*;
use kvorum_testkit::random::Random;

#[tokio::test(start_paused = true)]
async fn a_pipeline_is_answered_in_its_order() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client
        .send(
            "GET bar\r\nSET bar 1\r\nINCR bar\r\nPING\r\nGET bar\r\nGET foo\r\nMGET bar foo\r\nNOPE\r\nGET\r\n\
             INCR bar\r\nCLUSTER COUNTKEYSINSLOT 5061\r\nSET bar x\r\nINCR bar\r\nGET bar\r\n",
        )
        .await;
    client
        .expect(
            "$-1\r\n+OK\r\n:2\r\n+PONG\r\n$1\r\n2\r\n-MOVED 12182 10.0.0.3:7002\r\n\
             -CROSSSLOT Keys in request don't hash to the same slot\r\n\
             -ERR unknown command 'NOPE'\r\n\
             -ERR wrong number of arguments for 'get' command\r\n:3\r\n:1\r\n+OK\r\n\
             -ERR value is not an integer or out of range\r\n$1\r\nx\r\n",
        )
        .await;
    let stats = &server.shared.port.stats;
    eventually("statistics are added at the end of a turn", || {
        stats.commands().any(|stats| stats.name == "incr" && (stats.calls, stats.failed) == (3, 1))
    })
    .await;
    let get = stats.commands().find(|stats| stats.name == "get").unwrap();
    assert_eq!((get.calls, get.rejected), (3, 2));
    let errors = stats.errors();
    assert!(
        errors.contains(&("MOVED".to_owned(), 1)) && errors.contains(&("ERR".to_owned(), 3)),
        "{errors:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_read_does_not_overtake_a_write_that_is_pending() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let decide = replica.expect_later();
    let mut client = server.client().await;
    client.send("SET bar 1\r\n").await;
    client.expect_silence().await;
    client.send("GET bar\r\nPING\r\n").await;
    client.expect_silence().await;
    assert!(decide.send(Step::Run).is_ok());
    client.expect("+OK\r\n$1\r\n1\r\n+PONG\r\n").await;
    assert_eq!(replica.log(), ["SET bar 1", "GET bar"], "the read went behind the write");
}

/// The first batch stays pending, so a command that waited for it would not be in the same one.
#[tokio::test(start_paused = true)]
async fn commands_of_the_session_do_not_end_a_batch() {
    for (requests, replies) in [
        ("INCR a\r\nPUBLISH c x\r\n", ":N\r\n:0\r\n"),
        ("INCR b\r\nWATCH a\r\nMULTI\r\nINCR a\r\nEXEC\r\n", ":N\r\n+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n:N\r\n"),
        ("INCR a\r\nWATCH a\r\nUNWATCH\r\nPING\r\n", ":N\r\n+OK\r\n+OK\r\n+PONG\r\n"),
        ("MULTI\r\nINCR a\r\nPUBLISH c x\r\nEXEC\r\n", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:N\r\n:0\r\n"),
        ("SELECT 0\r\nINCR a\r\nSELECT 1\r\nINCR a\r\n", "+OK\r\n:N\r\n+OK\r\n:N\r\n"),
    ] {
        for first in [Step::Run, Step::NotLeader] {
            let replica = Scripted::leading(Mode::Standalone);
            let server = Server::start(Some(&replica)).await;
            let decide = replica.expect_later();
            // A second batch would show as an error.
            let returns = matches!(first, Step::NotLeader);
            replica.expect(returns.then_some(Step::Run).into_iter().chain([Step::Unknown]));
            let mut client = server.client().await;
            client.send(&requests.repeat(5)).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
            assert!(decide.send(first).is_ok());
            client
                .expect(&(1..=5).map(|n| replies.replace(":N", &format!(":{n}"))).collect::<String>())
                .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn later_writes_go_on_while_a_command_waits_to_look() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let (first, second) = (replica.expect_later(), replica.expect_later());
    let mut client = server.client().await;
    client.send("INCR a\r\nPUBSUB NUMPAT\r\nINCR a\r\n").await;
    drop(second);
    eventually("both batches are submitted", || replica.expected() == 0).await;
    client.expect_silence().await;
    assert!(first.send(Step::Run).is_ok());
    client.expect(":1\r\n:0\r\n-UNKNOWN").await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_with_a_command_behind_it_keeps_its_guard() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let mut client = server.client().await;
    client.send("INCR a\r\nWATCH a\r\nINCR a\r\nWATCH a\r\nMULTI\r\nINCR a\r\nEXEC\r\n").await;
    client.expect(":1\r\n+OK\r\n:2\r\n+OK\r\n+OK\r\n+QUEUED\r\n*-1\r\n").await;
    // An EXEC without MULTI ends no watch.
    client.send("INCR a\r\nWATCH a\r\nEXEC\r\nINCR a\r\nMULTI\r\nEXEC\r\n").await;
    client.expect(":3\r\n+OK\r\n-ERR EXEC without MULTI\r\n:4\r\n+OK\r\n*-1\r\n").await;
}

/// Sends a pipeline to a replica that at random loses its leader, refuses batches, or leaves their outcome indefinite.
/// It checks that each request has one reply, that writes run in order and at most once, that a write with the reply
/// `+OK` ran and one with a definite error did not, and that a read sees every earlier acknowledged write of its connection.
async fn invariant_order(seed: u64) {
    const REQUESTS: usize = 120;
    let mut random = Random::new(seed);
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    server.shared.port.settings.failover_hold_ms.set(60.into());
    for _ in 0..40 {
        replica.expect([match random.below(6) {
            0 | 1 => Step::NotLeader,
            2 => Step::Unknown,
            _ => Step::Run,
        }]);
        if random.below(3) == 0 {
            replica.fail_reads([ReadError::NotLeader]);
        }
    }
    let requests: Vec<String> = (1..=REQUESTS)
        .map(|n| match random.below(5) {
            0 => format!("PING {n}\r\n"),
            1 | 2 => "GET bar\r\n".to_owned(),
            _ => format!("SET bar {n}\r\n"),
        })
        .collect();
    let (read, mut write) = tokio::io::split(server.client().await.0);
    let mut pieces = Vec::new();
    let mut rest = &requests[..];
    while !rest.is_empty() {
        let (piece, after) = rest.split_at(rest.len().min(1 + random.below(12) as usize));
        pieces.push(piece.concat());
        rest = after;
    }
    let elections = replica.clone();
    let writer = tokio::spawn(async move {
        let mut term = 1;
        for piece in pieces {
            write.write_all(piece.as_bytes()).await.unwrap();
            tokio::time::sleep(Duration::from_micros(200 * random.below(10))).await;
            term += 1;
            match random.below(4) {
                0 => elections.depose(0, term),
                _ => elections.elect(0, term, 1),
            }
        }
        elections.elect(0, term + 1, 1);
        write
    });
    let mut read = tokio::io::BufReader::new(read);
    let mut acknowledged = 0;
    for (n, request) in (1..).zip(&requests) {
        let reply = tokio::time::timeout(TIMEOUT, one_reply(&mut read)).await;
        let reply = reply.unwrap_or_else(|_| panic!("seed {seed}: no reply to request {n}"));
        let logged = replica.log().contains(&request.trim().to_owned());
        match (&request[..4], reply.as_str()) {
            ("PING", reply) => assert_eq!(reply, n.to_string(), "seed {seed}"),
            (_, reply) if reply.starts_with("-CLUSTERDOWN") => {
                assert!(request.starts_with("GET") || !logged, "seed {seed}: a definite error for {request}");
            }
            (_, reply) if reply.starts_with("-UNKNOWN") => {}
            ("SET ", reply) => {
                assert!(reply == "+OK" && logged, "seed {seed}: {reply} to {request}");
                acknowledged = n;
            }
            (_, reply) => {
                let seen: u64 = if reply == "$-1" { 0 } else { reply.parse().unwrap() };
                assert!(seen >= acknowledged && seen <= n, "seed {seed}: read {seen} after {acknowledged}");
            }
        }
    }
    let numbers: Vec<u64> = replica
        .log()
        .iter()
        .filter_map(|command| command.strip_prefix("SET bar "))
        .map(|number| number.parse().unwrap())
        .collect();
    assert!(numbers.is_sorted_by(|a, b| a < b), "seed {seed}: {numbers:?}");
    drop(writer.await.unwrap());
}

/// Reads a line, or the content of a bulk string.
async fn one_reply(read: &mut (impl tokio::io::AsyncBufRead + Unpin)) -> String {
    use tokio::io::AsyncBufReadExt;
    let mut line = String::new();
    read.read_line(&mut line).await.unwrap();
    if line.starts_with('$') && line != "$-1\r\n" {
        line.clear();
        read.read_line(&mut line).await.unwrap();
    }
    line.trim_end().to_owned()
}

#[tokio::test(start_paused = true)]
async fn order_holds_under_every_fault() {
    for seed in 0..40 {
        invariant_order(seed).await;
    }
}

/// A reply has the protocol that was selected when its request was sent, even behind replies that are still pending.
#[tokio::test(start_paused = true)]
async fn each_reply_is_in_the_protocol_of_its_moment() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let decide = replica.expect_later();
    let mut client = server.client().await;
    client.send("SET bar 1\r\nCLIENT GETNAME\r\nHELLO 3\r\nCLIENT GETNAME\r\nGET nosuch{bar}\r\nCLIENT TRACKINGINFO\r\n").await;
    client.send("HELLO 2\r\nCLIENT GETNAME\r\nCLIENT TRACKINGINFO\r\n").await;
    client.expect_silence().await;
    assert!(decide.send(Step::Run).is_ok());
    client.expect("+OK\r\n$-1\r\n%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n8.6.0\r\n$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:1\r\n").await;
    client.expect("$4\r\nmode\r\n$7\r\ncluster\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n").await;
    client.expect(kvorum_connection::testing::MODULE_LIST).await;
    client.expect("_\r\n_\r\n").await;
    client.expect("%3\r\n$5\r\nflags\r\n~1\r\n$3\r\noff\r\n$8\r\nredirect\r\n:-1\r\n$8\r\nprefixes\r\n*0\r\n*14\r\n").await;
    let mut rest = Vec::new();
    while !rest.ends_with(b"$8\r\nprefixes\r\n*0\r\n") {
        let mut bytes = [0; 1024];
        let read = tokio::time::timeout(TIMEOUT, client.0.read(&mut bytes)).await.unwrap().unwrap();
        rest.extend_from_slice(&bytes[..read]);
    }
    let rest = String::from_utf8(rest).unwrap();
    assert!(rest.contains("*0\r\n$-1\r\n*6\r\n$5\r\nflags\r\n*1\r\n"), "{rest}");
}

#[tokio::test(start_paused = true)]
async fn later_replies_follow_all_confirmations_of_a_transaction() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("MULTI\r\nUNSUBSCRIBE a b\r\nINCR n\r\nEXEC\r\nPING\r\nINCR n\r\n").await;
    let [a, b] = ["a", "b"].map(|name| format!("*3\r\n$11\r\nunsubscribe\r\n$1\r\n{name}\r\n:0\r\n"));
    client.expect(&format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n{a}{b}:1\r\n+PONG\r\n:2\r\n")).await;
}
