//! Clients that are held: during an election, or by CLIENT PAUSE.

use super::*;

/// Another replica replaces the first one on this server; clients keep their connections.
#[tokio::test(start_paused = true)]
async fn a_connection_goes_on_with_the_replica_that_is_behind_the_port_now() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\nGET bar\r\n").await;
    client.expect("+OK\r\n$1\r\n1\r\n").await;
    server.shared.set_replica(Scripted::leading(Mode::Cluster));
    client.send("GET bar\r\nSET bar 2\r\n").await;
    client.expect("$-1\r\n+OK\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn requests_during_an_election_wait_and_then_run_in_order() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.depose(0, 2);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\nPING\r\nINCR bar\r\nGET foo\r\nGET bar\r\n").await;
    client.expect_silence().await;
    assert_eq!(server.held(), 1);
    replica.elect(0, 2, 1);
    client.expect("+OK\r\n+PONG\r\n:2\r\n-MOVED 12182 10.0.0.3:7002\r\n$1\r\n2\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn the_held_writes_of_a_deleted_user_do_not_run() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.depose(0, 2);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\n").await;
    client.expect_silence().await;
    server.shared.port.clients.all()[0].dismiss();
    replica.elect(0, 2, 1);
    client.expect_end().await;
    assert!(replica.log().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_held_client_is_sent_to_the_new_leader() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.depose(0, 2);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\nGET bar\r\nDBSIZE\r\n").await;
    client.expect_silence().await;
    replica.elect(0, 2, 2);
    client.expect("-MOVED 5061 10.0.0.2:7000\r\n-MOVED 5061 10.0.0.2:7000\r\n:0\r\n").await;
    assert!(replica.log().is_empty());
}

#[tokio::test(start_paused = true)]
async fn holding_ends_with_an_error() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.depose(0, 2);
    let server = Server::start(Some(&replica)).await;
    server.shared.port.settings.failover_hold_ms.set(150.into());
    let mut client = server.client().await;
    let start = Instant::now();
    client.send("SET bar 1\r\nGET bar\r\nPING\r\n").await;
    client.expect(&format!("{DOWN}{DOWN}+PONG\r\n")).await;
    assert!(start.elapsed() >= Duration::from_millis(150));
    // The connection can still be used.
    replica.elect(0, 2, 1);
    client.send("SET bar 2\r\n").await;
    client.expect("+OK\r\n").await;
    assert_eq!(replica.log(), ["SET bar 2"]);
}

/// A leader that lost its majority still accepts batches, and returns them later.
#[tokio::test(start_paused = true)]
async fn holding_ends_at_a_leader_without_a_majority_too() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    server.shared.port.settings.failover_hold_ms.set(150.into());
    let mut client = server.client().await;
    let mut began = Instant::now();
    for command in ["SET bar 1\r\n", "GET bar\r\n"] {
        replica.expect((0..200).map(|_| Step::NotLeader));
        replica.fail_reads((0..200).map(|_| ReadError::NotLeader));
        client.send(command).await;
        client.expect(DOWN).await;
        let held = began.elapsed();
        assert!((150..450).contains(&held.as_millis()), "{command} was held for {held:?}");
        began = Instant::now();
    }
}

/// The server cannot elect a leader, so clients should look for another server.
#[tokio::test(start_paused = true)]
async fn a_server_that_is_cut_off_holds_no_client_for_longer_than_an_election() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    server.shared.port.settings.failover_hold_ms.set(60_000.into());
    replica.depose(0, 2);
    let mut client = server.client().await;
    replica.silence(&[3]);
    client.send("SET bar 1\r\n").await;
    client.expect_silence().await;
    eventually("it is held", || server.held() == 1).await;
    replica.silence(&[2, 3]);
    client.expect(DOWN).await;
    assert!(replica.log().is_empty());
}

/// Each hold has a hold time of its own.
#[tokio::test(start_paused = true)]
async fn a_client_that_was_redirected_is_held_anew() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.depose(0, 2);
    let server = Server::start(Some(&replica)).await;
    server.shared.port.settings.failover_hold_ms.set(200.into());
    let mut client = server.client().await;
    client.send("SET bar 1\r\n").await;
    eventually("it is held", || server.held() == 1).await;
    replica.elect(0, 2, 2);
    client.expect("-MOVED 5061 10.0.0.2:7000\r\n").await;
    tokio::time::sleep(Duration::from_millis(250)).await;
    replica.depose(0, 3);
    client.send("SET bar 2\r\n").await;
    client.expect_silence().await;
    replica.elect(0, 3, 1);
    client.expect("+OK\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_goes_away_is_not_held() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.depose(0, 2);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\n").await;
    eventually("it is held", || server.held() == 1).await;
    drop(client);
    eventually("it is gone", || server.shared.port.clients.is_empty()).await;
    replica.elect(0, 2, 1);
    tokio::time::sleep(SILENCE).await;
    assert!(replica.log().is_empty(), "what was held was dropped");
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_found_no_leader_runs_when_there_is_one() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    replica.expect([Step::NotLeader, Step::NotLeader]);
    let mut client = server.client().await;
    client.send("SET bar 1\r\nINCR bar\r\nPING\r\n").await;
    client.expect("+OK\r\n:2\r\n+PONG\r\n").await;
    assert_eq!(replica.log(), ["SET bar 1", "INCR bar"]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_does_not_run_after_one_that_was_sent_later() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let (first, second, third) = (replica.expect_later(), replica.expect_later(), replica.expect_later());
    let mut client = server.client().await;
    for request in ["SET bar 1\r\n", "SET bar 2\r\n", "SET bar 3\r\n"] {
        client.send(request).await;
        client.expect_silence().await;
    }
    assert!(first.send(Step::NotLeader).is_ok());
    client.expect_silence().await;
    assert!(third.send(Step::NotLeader).is_ok());
    assert!(second.send(Step::Run).is_ok());
    client.expect(&format!("{DOWN}+OK\r\n+OK\r\n")).await;
    assert_eq!(replica.log(), ["SET bar 2", "SET bar 3"]);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_told_for_each_command_and_nothing_runs_twice() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    replica.expect([Step::Unknown]);
    let mut client = server.client().await;
    client.send("INCR bar\r\nINCR bar\r\n").await;
    client.expect("-UNKNOWN ").await;
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n-UNKNOWN ") {
        line.push(client.0.read_u8().await.unwrap());
    }
    while !line.ends_with(b"\r\n") {
        line.push(client.0.read_u8().await.unwrap());
    }
    client.send("PING\r\n").await;
    client.expect("+PONG\r\n").await;
    assert!(replica.log().is_empty());
    assert_eq!(server.shared.port.stats.unknown_outcomes.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn reads_without_a_lease_wait_for_one() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    replica.fail_reads([ReadError::NotLeader, ReadError::NotLeader]);
    let mut client = server.client().await;
    client.send("GET bar\r\nPING\r\nEXISTS bar\r\n").await;
    client.expect("$-1\r\n+PONG\r\n:0\r\n").await;
    assert_eq!(server.held(), 1, "both attempts belong to one hold");
}

#[tokio::test(start_paused = true)]
async fn followers_serve_reads_after_readonly_as_long_as_they_are_fresh() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.elect(0, 2, 2);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("GET bar\r\nREADONLY\r\nGET bar\r\nSET bar 1\r\n").await;
    let moved = "-MOVED 5061 10.0.0.2:7000\r\n";
    client.expect(&format!("{moved}+OK\r\n$-1\r\n{moved}")).await;
    replica.fail_reads([ReadError::TooStale]);
    client.send("GET bar\r\nREADWRITE\r\nGET bar\r\n").await;
    let too_old = "-MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.\r\n";
    client.expect(&format!("{too_old}+OK\r\n{moved}")).await;
    client.send("FLUSHALL\r\n").await;
    client.expect("-READONLY You can't write against a read only replica.\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn followers_pass_scripts_on_to_their_leader() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.elect(0, 2, 2);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SCRIPT LOAD 'return 1'\r\nSCRIPT FLUSH\r\nFUNCTION FLUSH\r\n").await;
    let read_only = "-READONLY You can't write against a read only replica.\r\n";
    client.expect(&format!("$40\r\ne0e1f9fabfc9d4800c877a703b823ac0578ff8db\r\n+OK\r\n{read_only}")).await;
    assert_eq!(replica.log().last().unwrap(), "forwarded to database 0");
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_write_waits_for_a_pause_that_outlasts_the_hold_time() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    server.shared.port.settings.failover_hold_ms.set(100.into());
    let mut client = server.client().await;
    client.send("INCR n\r\n").await;
    client.expect(":1\r\n").await;
    replica.elect(0, 2, 2);
    replica.expect([const { Step::Paused }; 20]);
    client.send("INCR n\r\n").await;
    client.expect(":2\r\n").await;
    assert_eq!(replica.expected(), 0);

    // It does not delay a shutdown.
    replica.expect([const { Step::Paused }; 20]);
    client.send("INCR n\r\n").await;
    eventually("the batch is forwarded", || replica.expected() < 20).await;
    server.shared.draining.store(true, std::sync::atomic::Ordering::Release);
    client.expect(&format!("-{}\r\n", kvorum_connection::route::CLUSTER_DOWN)).await;
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_a_client_of_a_former_leader_all_leave_from_here() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let (mut client, mut listener) = (server.client().await, server.client().await);
    listener.send("SUBSCRIBE c\r\n").await;
    listener.expect("*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n").await;
    let decide = replica.expect_later();
    client.send("INCR n\r\nPUBLISH c 1\r\nINCR n\r\n").await;
    eventually("the batch is submitted", || replica.expected() == 0).await;
    replica.elect(0, 2, 2);
    assert!(decide.send(Step::NotLeader).is_ok());
    client.send("PUBLISH c 2\r\nINCR n\r\nPUBLISH c 3\r\n").await;
    client.expect(":1\r\n:1\r\n:2\r\n:1\r\n:3\r\n:1\r\n").await;
    for n in 1..=3 {
        listener.expect(&format!("*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\n{n}\r\n")).await;
    }
    assert!(!replica.log().iter().any(|line| line.starts_with("PUBLISH")), "{:?}", replica.log());
}

#[tokio::test(start_paused = true)]
async fn a_client_of_a_standalone_leader_is_served_by_the_next_one() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SELECT 3\r\nSET bar 1\r\n").await;
    client.expect("+OK\r\n+OK\r\n").await;
    replica.elect(0, 2, 2);
    client.send("INCR bar\r\nGET bar\r\nPING\r\nINCRBY bar x\r\n").await;
    client.expect(":2\r\n$1\r\n2\r\n+PONG\r\n-ERR value is not an integer or out of range\r\n").await;
    let forwarded = replica.log().iter().filter(|line| *line == "forwarded to database 3").count();
    assert_eq!(forwarded, 1, "the pipeline is one batch: {:?}", replica.log());

    // The new leader does not lead at the first attempt, but does at the second.
    replica.expect([Step::NotLeader]);
    client.send("INCR bar\r\n").await;
    client.expect(":3\r\n").await;
    // The command finds no leader. By the time that there is one, it is this replica.
    let decide = replica.expect_later();
    client.send("DECR bar\r\n").await;
    client.expect_silence().await;
    replica.elect(0, 3, 1);
    assert!(decide.send(Step::NotLeader).is_ok());
    client.expect(":2\r\n").await;
    assert_eq!(replica.log().last().unwrap(), "DECR bar", "it is not forwarded");
    replica.elect(0, 4, 2);
    client.send("INCR bar\r\n").await;
    client.expect(":3\r\n").await;
    // This command has an indefinite outcome.
    replica.expect([Step::Unknown]);
    client.send("INCR bar\r\n").await;
    client.expect(&format!("-{}\r\n", kvorum_connection::route::UNKNOWN)).await;
    // It may still be on its way, and no later one could be kept behind it.
    client.expect_end().await;

    // To a client that connects a while after the change, this replica is a follower.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let mut other = server.client().await;
    other.send("SELECT 3\r\nGET bar\r\nINCR bar\r\n").await;
    let read_only = "-READONLY You can't write against a read only replica.\r\n";
    other.expect(&format!("+OK\r\n$1\r\n3\r\n{read_only}")).await;
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_disconnects_a_client_after_readonly() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let mut worker = server.client().await;
    worker.send("INCR n\r\n").await;
    worker.expect(":1\r\n").await;
    replica.elect(0, 2, 2);
    worker.send("BLPOP jobs 1\r\nINCR n\r\n").await;
    worker.expect("-READONLY You can't write against a read only replica.\r\n:2\r\n").await;
    tokio::time::timeout(SILENCE, worker.expect_end()).await.expect("closed before the idle timeout");
}

#[tokio::test(start_paused = true)]
async fn a_client_of_a_deposed_leader_reads_no_stale_data() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\n").await;
    client.expect("+OK\r\n").await;
    replica.depose(0, 2);
    client.send("GET bar\r\nSET bar 2\r\n").await;
    client.expect_silence().await;
    replica.elect(0, 3, 3);
    client.expect("$1\r\n1\r\n+OK\r\n").await;
    replica.depose(0, 4);
    replica.silence(&[2, 3]);
    client.send("GET bar\r\n").await;
    client.expect(DOWN).await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_of_a_deposed_leader_is_disconnected() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let (mut idle, mut busy) = (server.client().await, server.client().await);
    for client in [&mut idle, &mut busy] {
        client.send("SET bar 1\r\n").await;
        client.expect("+OK\r\n").await;
    }
    replica.elect(0, 2, 2);
    // A client that learned the leader's address a moment ago connects before the port's own task has noticed the
    // change. Its connection notices it, which wakes the idle client, too.
    let mut late = server.client().await;
    late.send("INCR bar\r\n").await;
    late.expect(":2\r\n").await;
    let began = Instant::now();
    let ending = tokio::spawn(async move { idle.expect_end().await });
    let has_ended = async || {
        busy.send("GET bar\r\n").await;
        busy.expect("$1\r\n2\r\n").await;
        ending.is_finished()
    };
    wait::until("the idle client is disconnected", has_ended).await.unwrap();
    ending.await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(1));
    // To a client that connects now, this replica is a follower.
    let mut reader = server.client().await;
    reader.send("GET bar\r\n").await;
    reader.expect("$1\r\n2\r\n").await;
    tokio::time::sleep(Duration::from_millis(1500)).await;
    reader.send("GET bar\r\nINCR bar\r\n").await;
    reader.expect("$1\r\n2\r\n-READONLY You can't write against a read only replica.\r\n").await;
    busy.expect_end().await;
    late.expect_end().await;
}

#[tokio::test(start_paused = true)]
async fn a_held_client_gets_an_error_when_the_port_closes() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.depose(0, 2);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\n").await;
    eventually("it is held", || server.held() == 1).await;
    drop(server.stop);
    client.expect(DOWN).await;
    client.expect_end().await;
    tokio::time::timeout(TIMEOUT, server.task).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_pause_holds_clients_and_refuses_nothing() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let (mut admin, mut client) = (server.client().await, server.client().await);
    admin.send("CLIENT PAUSE 60000 WRITE\r\n").await;
    admin.expect("+OK\r\n").await;
    client.send("GET bar\r\nPING\r\n").await;
    client.expect("$-1\r\n+PONG\r\n").await;
    // Requests behind a held write wait with it, and keep their order.
    client.send("GET bar\r\nSET bar 1\r\nGET bar\r\nPING\r\nINCR bar\r\nNOPE\r\n").await;
    client.expect("$-1\r\n").await;
    client.expect_silence().await;
    eventually("a held client is shown as such", || described(&server, 2).contains(" flags=b ")).await;
    assert!(described(&server, 2).contains(" cmd=set "), "{}", described(&server, 2));
    assert_eq!(server.shared.port.clients.counts().blocked, 1);
    assert_eq!(replica.log(), [""; 0]);
    admin.send("CLIENT UNPAUSE\r\n").await;
    admin.expect("+OK\r\n").await;
    client.expect("+OK\r\n$1\r\n1\r\n+PONG\r\n:2\r\n-ERR unknown command 'NOPE'\r\n").await;
    eventually("it is held no more", || server.shared.port.clients.counts().blocked == 0).await;
    assert_eq!(server.held(), 0, "no hold for want of a leader");
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_everything_ends_by_itself() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let (mut admin, mut client) = (server.client().await, server.client().await);
    admin.send("CLIENT PAUSE 400\r\n").await;
    admin.expect("+OK\r\n").await;
    let start = Instant::now();
    // As in Redis, commands that fail a check get their error at once.
    client.send("NOPE\r\nGET\r\nPING\r\nGET bar\r\n").await;
    client
        .expect(
            "-ERR unknown command 'NOPE'\r\n\
             -ERR wrong number of arguments for 'get' command\r\n",
        )
        .await;
    admin.send("CLIENT UNPAUSE\r\n").await;
    admin.expect_silence().await;
    client.expect("+PONG\r\n$-1\r\n").await;
    assert!(start.elapsed() >= Duration::from_millis(350), "{:?}", start.elapsed());
    admin.expect("+OK\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_client_gets_an_error_when_the_port_closes() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let (mut admin, mut client) = (server.client().await, server.client().await);
    admin.send("CLIENT PAUSE 60000\r\n").await;
    admin.expect("+OK\r\n").await;
    client.send("SET bar 1\r\nPING\r\n").await;
    client.expect_silence().await;
    drop(server.stop);
    client.expect(&DOWN.repeat(2)).await;
    client.expect_end().await;
    tokio::time::timeout(TIMEOUT, server.task).await.unwrap().unwrap();
}
