//! Clients that send or read too much, too slowly, or not at all.

use super::*;

#[tokio::test(start_paused = true)]
async fn half_a_connection_still_gets_its_replies() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\nGET bar\r\nGET b").await;
    client.0.shutdown().await.unwrap();
    client.expect("+OK\r\n$1\r\n1\r\n").await;
    client.expect_end().await;

    // The replies are larger than the stream's buffer, and the client reads slowly.
    with_large_value(&server).await;
    let mut client = server.client().await;
    client.send(&"GET bar\r\n".repeat(30)).await;
    client.0.shutdown().await.unwrap();
    tokio::time::sleep(GOODBYE_TIMEOUT + SILENCE).await;
    for _ in 0..30 {
        client.expect(&format!("$1000000\r\n{}\r\n", "x".repeat(1_000_000))).await;
    }
    client.expect_end().await;
}

#[tokio::test(start_paused = true)]
async fn a_large_pipeline_is_answered_and_others_have_their_turn() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut greedy = server.client().await;
    const COMMANDS: usize = 50_000;
    let (mut read, mut write) = tokio::io::split(greedy.0);
    let writer = tokio::spawn(async move {
        write.write_all("SET bar 12345\r\nGET bar\r\n".repeat(COMMANDS).as_bytes()).await.unwrap();
        write
    });
    let mut other = server.client().await;
    for _ in 0..20 {
        other.send("PING\r\n").await;
        other.expect("+PONG\r\n").await;
    }
    let reply = "+OK\r\n$5\r\n12345\r\n";
    let mut got = vec![0; reply.len() * COMMANDS];
    tokio::time::timeout(TIMEOUT, read.read_exact(&mut got)).await.unwrap().unwrap();
    assert!(got == reply.repeat(COMMANDS).as_bytes());
    greedy = Client(read.unsplit(writer.await.unwrap()));
    greedy.send("PING\r\n").await;
    greedy.expect("+PONG\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn requests_wait_while_a_client_does_not_read_their_large_replies() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send(&format!("SET bar {}\r\n", "x".repeat(50_000))).await;
    client.expect("+OK\r\n").await;
    // 5,000 replies of 50,000 bytes: 250 MB that the client does not read.
    let requests = "GET bar\r\n".repeat(5_000);
    client.send(&requests).await;
    let stats = &server.shared.port.stats;
    tokio::time::sleep(SILENCE).await;
    let last = stats.commands_processed.load(Ordering::Relaxed);
    assert!((2..1_000).contains(&last), "{last} commands run for a client that takes no replies");
    let reply = format!("$50000\r\n{}\r\n", "x".repeat(50_000));
    for _ in 0..5_000 {
        client.expect(&reply).await;
    }
}

/// Most client libraries send pipelines like this.
#[tokio::test(start_paused = true)]
async fn a_client_may_write_everything_before_it_reads() {
    const ROUNDS: usize = 30;
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    with_large_value(&server).await;
    let mut client = server.client().await;
    let value = "x".repeat(1_000_000);
    let requests =
        format!("GET bar\r\n*3\r\n$3\r\nSET\r\n$3\r\nbar\r\n$1000000\r\n{value}\r\n").repeat(ROUNDS);
    tokio::time::timeout(TIMEOUT, client.0.write_all(requests.as_bytes()))
        .await
        .expect("it is read")
        .unwrap();
    let reply = format!("$1000000\r\n{value}\r\n+OK\r\n");
    for _ in 0..ROUNDS {
        client.expect(&reply).await;
    }
}

/// The requests are larger than `client-query-buffer-limit` allows.
#[tokio::test(start_paused = true)]
async fn replies_pile_up_when_requests_have_no_room_to_wait() {
    const ROUNDS: usize = 60;
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    server.shared.port.settings.client_query_buffer_limit.set(kvorum_config::Bytes(8 << 20));
    with_large_value(&server).await;
    let mut client = server.client().await;
    let value = "x".repeat(1_000_000);
    let requests = format!("*2\r\n$4\r\nECHO\r\n$1000000\r\n{value}\r\n").repeat(ROUNDS);
    tokio::time::timeout(TIMEOUT, client.0.write_all(requests.as_bytes()))
        .await
        .expect("it is read")
        .unwrap();
    let reply = format!("$1000000\r\n{value}\r\n");
    for _ in 0..ROUNDS {
        client.expect(&reply).await;
    }
    assert_eq!(server.shared.port.stats.query_limit_disconnections.load(Ordering::Relaxed), 0);
}

/// A client may leave small replies unread. These are more than the stream buffers.
#[tokio::test(start_paused = true)]
async fn writes_run_though_their_replies_are_not_read() {
    const WRITES: usize = 200_000;
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let mut client = server.client().await;
    let requests = format!("SET bar {} GET\r\n", "x".repeat(50)).repeat(WRITES);
    let written = tokio::time::timeout(TIMEOUT, client.0.write_all(requests.as_bytes()));
    written.await.expect("it is read").unwrap();
    let ran = &server.shared.port.stats.commands_processed;
    eventually("all of them run", || ran.load(Ordering::Relaxed) == WRITES as u64).await;
}

#[tokio::test(start_paused = true)]
async fn the_remaining_reads_of_a_disconnected_client_are_skipped() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    with_large_value(&server).await;
    let mut client = server.client().await;
    client.send(&format!("{}INCR last{{bar}}\r\n", "GET bar\r\n".repeat(1_000))).await;
    drop(client);
    eventually("it is gone", || server.shared.port.clients.is_empty()).await;
    assert!(replica.log().iter().any(|line| *line == "INCR last{bar}"));
    let ran = server.shared.port.stats.commands_processed.load(Ordering::Relaxed);
    assert!(ran < 500, "{ran} commands ran");
}

#[tokio::test]
async fn requests_sent_before_the_end_run_though_their_replies_are_not_read() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    with_large_value(&server).await;
    let ran = |command: &str| replica.log().iter().filter(|line| *line == command).count();
    for n in 1..=20 {
        let mut client = server.tcp_client().await;
        // The first replies arrive while the client closes the connection, so its kernel answers them with a reset.
        client.send(&"INCR count{bar}\r\n".repeat(1_000)).await;
        drop(client);
        eventually("all of them run", || ran("INCR count{bar}") == 1_000 * n).await;
    }
    // The last write stands behind more replies than the client would take.
    let mut client = server.tcp_client().await;
    client.send(&format!("{}INCR last{{bar}}\r\n", "GET bar\r\nDEL nosuch{bar}\r\n".repeat(100))).await;
    eventually("replies wait", || described(&server, 22).contains(" events=rw ")).await;
    let waiting = server.shared.port.clients.get(22).unwrap();
    drop(client);
    eventually("the last one runs", || ran("INCR last{bar}") == 1).await;
    eventually("it is gone", || server.shared.port.clients.is_empty()).await;
    let peak = waiting.meters.output_peak.load(Ordering::Relaxed);
    assert!(peak < 10_000_000, "{peak} bytes of replies were kept for nobody");

    // The outcome of the write comes after the reset.
    let decide = replica.expect_later();
    let mut client = server.tcp_client().await;
    client.send("PING\r\nINCR late{bar}\r\n").await;
    client.0.readable().await.unwrap();
    drop(client);
    tokio::time::sleep(SILENCE).await;
    assert!(decide.send(Step::Run).is_ok());
    eventually("it is gone", || server.shared.port.clients.is_empty()).await;
    assert_eq!(ran("INCR late{bar}"), 1);
}

#[tokio::test(start_paused = true)]
async fn replies_do_not_pile_up_behind_a_write_that_is_pending() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let decide = replica.expect_later();
    let mut client = server.client().await;
    let echo = format!("ECHO {}\r\n", "x".repeat(20_000));
    client.send("SET bar 1\r\n").await;
    let (mut read, mut write) = tokio::io::split(client.0);
    let writer = tokio::spawn(async move {
        for _ in 0..2_000 {
            write.write_all(echo.as_bytes()).await.unwrap();
        }
    });
    let stats = &server.shared.port.stats;
    tokio::time::sleep(SILENCE).await;
    let last = stats.input_bytes.load(Ordering::Relaxed);
    assert!(
        (1_000_000..4_000_000).contains(&last),
        "{last} of 40,000,000 bytes taken while a write is pending"
    );
    assert!(decide.send(Step::Run).is_ok());
    let reply = format!("$20000\r\n{}\r\n", "x".repeat(20_000));
    let mut got = vec![0; 5 + 2_000 * reply.len()];
    tokio::time::timeout(TIMEOUT, read.read_exact(&mut got)).await.unwrap().unwrap();
    assert!(got == format!("+OK\r\n{}", reply.repeat(2_000)).as_bytes());
    writer.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_monitor_that_does_not_read_is_cut_off() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let (mut monitor, mut client) = (server.client().await, server.client().await);
    monitor.send("MONITOR\r\n").await;
    monitor.expect("+OK\r\n").await;
    let echo = format!("*2\r\n$4\r\nECHO\r\n$1000000\r\n{}\r\n", "x".repeat(1_000_000));
    let reply = format!("$1000000\r\n{}\r\n", "x".repeat(1_000_000));
    let stats = &server.shared.port.stats;
    let overflows = async || {
        client.send(&echo).await;
        client.expect(&reply).await;
        stats.output_limit_disconnections.load(Ordering::Relaxed) == 1
    };
    wait::until("the monitor is disconnected", overflows).await.unwrap();
    eventually("it is gone", || server.shared.port.clients.len() == 1).await;
    client.send("PING\r\n").await;
    client.expect("+PONG\r\n").await;
}

/// The numbers in CLIENT LIST are real measurements.
#[tokio::test(start_paused = true)]
async fn buffers_and_traffic_are_shown() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("PING\r\nECHO abc\r\nPI").await;
    client.expect("+PONG\r\n$3\r\nabc\r\n").await;
    eventually("what was read and written is shown", || {
        let line = described(&server, 1);
        line.contains(" qbuf=2 ") && line.contains(" tot-net-in=18 tot-net-out=16 tot-cmds=2")
    })
    .await;
    client.send("NG\r\n").await;
    client.expect("+PONG\r\n").await;
    // Unread replies are shown, too.
    let echo = format!("*2\r\n$4\r\nECHO\r\n$1000000\r\n{}\r\n", "x".repeat(1_000_000));
    for _ in 0..8 {
        // The server stops reading at some point, so some bytes may not arrive.
        let _ = tokio::time::timeout(SILENCE, client.0.write_all(echo.as_bytes())).await;
    }
    eventually("unsent replies are shown", || {
        let line = described(&server, 1);
        line.contains(" events=rw ") && line.contains(" obl=16384 ") && !line.contains(" omem=0 ")
    })
    .await;
}

/// Stores a value of a million bytes.
async fn with_large_value(server: &Server) {
    let mut client = server.client().await;
    client.send(&format!("*3\r\n$3\r\nSET\r\n$3\r\nbar\r\n$1000000\r\n{}\r\n", "x".repeat(1_000_000))).await;
    client.expect("+OK\r\n").await;
}

/// Sends as many of the requests as the server takes.
async fn flood(client: &mut Client, request: &str, times: usize) {
    let requests = request.repeat(times);
    let _ = tokio::time::timeout(SILENCE, client.0.write_all(requests.as_bytes())).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_costs_little_and_loses_nothing() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    with_large_value(&server).await;
    let mut client = server.client().await;
    // Requests a thousand replies of a million bytes each at once.
    client.send(&"GET bar\r\n".repeat(1_000)).await;
    eventually("replies wait", || described(&server, 2).contains(" events=rw ")).await;
    tokio::time::sleep(SILENCE).await;
    let waiting = server.shared.port.clients.get(2).unwrap().meters.output_peak.load(Ordering::Relaxed);
    assert!(waiting < 4_000_000, "{waiting} bytes");
    assert!(!server.shared.port.clients.get(2).unwrap().is_killed());
    let reply = format!("$1000000\r\n{}\r\n", "x".repeat(1_000_000));
    for _ in 0..20 {
        client.expect(&reply).await;
    }
    // Other commands between the large reads make no difference.
    let mut client = server.client().await;
    client.send("GET bar\r\nGET foo\r\nGET bar\r\nPING\r\nNOPE\r\nGET bar\r\nSET bar 1\r\nGET bar\r\n").await;
    client.expect(&reply).await;
    client.expect("-MOVED 12182 10.0.0.3:7002\r\n").await;
    client.expect(&reply).await;
    client.expect("+PONG\r\n-ERR unknown command 'NOPE'\r\n").await;
    client.expect(&reply).await;
    client.expect("+OK\r\n$1\r\n1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_hard_limit_disconnects_a_client_that_does_not_read() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    with_large_value(&server).await;
    let stats = &server.shared.port.stats;
    let mut admin = server.client().await;
    admin.send("CONFIG SET client-output-buffer-limit \"normal 12000000 0 0\"\r\n").await;
    admin.expect("+OK\r\n").await;
    // A client that reads its replies stays, however many it requests.
    let mut reader = server.client().await;
    let reply = format!("$1000000\r\n{}\r\n", "x".repeat(1_000_000));
    for _ in 0..20 {
        reader.send("GET bar\r\n").await;
        reader.expect(&reply).await;
    }
    let mut client = server.client().await;
    flood(&mut client, "GET bar\r\n", 100).await;
    eventually("it is disconnected", || stats.output_limit_disconnections.load(Ordering::Relaxed) == 1).await;
    eventually("and gone", || server.shared.port.clients.get(4).is_none()).await;
    reader.send("PING\r\n").await;
    reader.expect("+PONG\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_soft_limit_may_be_exceeded_for_its_time() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    with_large_value(&server).await;
    let stats = &server.shared.port.stats;
    let mut admin = server.client().await;
    admin.send("CONFIG SET client-output-buffer-limit \"normal 0 100000 1\"\r\n").await;
    admin.expect("+OK\r\n").await;
    let mut client = server.client().await;
    let start = Instant::now();
    flood(&mut client, "GET bar\r\n", 100).await;
    eventually("it is disconnected", || stats.output_limit_disconnections.load(Ordering::Relaxed) == 1).await;
    assert!(start.elapsed() >= Duration::from_secs(1), "{:?}", start.elapsed());
    eventually("and gone", || server.shared.port.clients.get(3).is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn a_lower_limit_of_strings_bounds_offsets() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let mut client = server.client().await;
    client.send("CONFIG SET proto-max-bulk-len 1mb\r\nSETRANGE k 1048576 x\r\nSETBIT k 8388608 1\r\n").await;
    client.expect("+OK\r\n-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n").await;
    client.expect("-ERR bit offset is not an integer or out of range\r\n").await;
    client.send("SETRANGE k 1048575 x\r\nSETBIT k 8388607 1\r\n").await;
    client.expect(":1048576\r\n:0\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_too_large_ends_its_connection() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let stats = &server.shared.port.stats;
    let mut admin = server.client().await;
    admin.send("CONFIG SET client-query-buffer-limit 1mb proto-max-bulk-len 2mb\r\n").await;
    admin.expect("+OK\r\n").await;
    let mut client = server.client().await;
    client.send("*2\r\n$4\r\nECHO\r\n$2097153\r\n").await;
    client.expect("-ERR Protocol error: invalid bulk length\r\n").await;
    client.expect_end().await;
    let mut client = server.client().await;
    client.send(&format!("*2\r\n$4\r\nECHO\r\n$1000000\r\n{}\r\n", "x".repeat(1_000_000))).await;
    client.expect(&format!("$1000000\r\n{}\r\n", "x".repeat(1_000_000))).await;
    let large = format!("*3\r\n$4\r\nMGET\r\n$1000000\r\n{}\r\n$1000000\r\n", "x".repeat(1_000_000));
    flood(&mut client, &large, 2).await;
    eventually("a large one is disconnected", || {
        stats.query_limit_disconnections.load(Ordering::Relaxed) == 1
    })
    .await;
    // Many empty arguments, which take more memory than their bytes.
    let mut client = server.client().await;
    flood(&mut client, "*1000000\r\n", 1).await;
    flood(&mut client, "$0\r\n\r\n", 100_000).await;
    eventually("it is disconnected", || stats.query_limit_disconnections.load(Ordering::Relaxed) == 2).await;
    // An unauthenticated client has a lower limit.
    admin.send("CONFIG SET client-query-buffer-limit 1gb requirepass secret\r\n").await;
    admin.expect("+OK\r\n").await;
    let mut client = server.client().await;
    flood(&mut client, &"x".repeat(60_000), 1).await;
    client.expect_silence().await;
    flood(&mut client, &"x".repeat(60_000), 1).await;
    client.expect("-ERR Protocol error: too big inline request\r\n").await;
    assert_eq!(server.shared.port.clients.len(), 1);
}

/// Reads between writes go through the log with them, so their batch cannot be cut short. Batches are therefore small
/// until replies prove to be small.
#[tokio::test(start_paused = true)]
async fn large_replies_between_writes_are_not_made_all_at_once() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    with_large_value(&server).await;
    let mut client = server.client().await;
    client.send(&"SET nosuch{bar} 1\r\nGET bar\r\n".repeat(2_000)).await;
    eventually("replies wait", || described(&server, 2).contains(" events=rw ")).await;
    tokio::time::sleep(SILENCE).await;
    let waiting = server.shared.port.clients.get(2).unwrap().meters.output_peak.load(Ordering::Relaxed);
    assert!(waiting < 200_000_000, "{waiting} bytes");
    let reply = format!("+OK\r\n$1000000\r\n{}\r\n", "x".repeat(1_000_000));
    for _ in 0..5 {
        client.expect(&reply).await;
    }
}
