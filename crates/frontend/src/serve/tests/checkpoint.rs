//! Transactions that change their session, while the shard's decision is pending.

use super::*;

/// A RESP3 client that has sent these requests, and has read all their replies.
async fn prepared_client(server: &Server, requests: &str) -> Client {
    let mut client = server.client().await;
    client.send(&format!("HELLO 3;{requests};").replace(';', "\r\n")).await;
    while tokio::time::timeout(SILENCE, client.0.read_u8()).await.is_ok() {}
    client
}

#[tokio::test(start_paused = true)]
async fn the_outcome_decides_which_messages_arrive() {
    let committed =
        "*3\r\n>3\r\n$11\r\nunsubscribe\r\n$3\r\nold\r\n:0\r\n>3\r\n$9\r\nsubscribe\r\n$3\r\nnew\r\n:1\r\n:1";
    let unknown = format!("-{}", kvorum_connection::route::UNKNOWN);
    for (step, reply, channel) in [(Step::Run, committed, "new"), (Step::Unknown, &unknown, "old")] {
        let replica = Scripted::leading(Mode::Standalone);
        let server = Server::start(Some(&replica)).await;
        let decide = replica.expect_later();
        let requests = "SUBSCRIBE old;MULTI;UNSUBSCRIBE;SUBSCRIBE new;INCR n;EXEC;PING";
        let mut client = prepared_client(&server, requests).await;
        let mut publisher = server.client().await;
        publisher.send("PUBLISH old x\r\nPUBLISH new x\r\n").await;
        client.expect_silence().await;
        assert!(decide.send(step).is_ok());
        client
            .expect(&format!("{reply}\r\n>3\r\n$7\r\nmessage\r\n$3\r\n{channel}\r\n$1\r\nx\r\n+PONG\r\n"))
            .await;
        client.send("PUBSUB CHANNELS\r\n").await;
        client.expect(&format!("*1\r\n$3\r\n{channel}\r\n")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_without_a_leader_is_rolled_back() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let requests = "CLIENT TRACKING ON;MULTI;CLIENT TRACKING OFF;HELLO 2;MONITOR;CLIENT REPLY OFF;INCR n";
    let mut client = prepared_client(&server, requests).await;
    replica.depose(0, 2);
    client.send("EXEC\r\nCLIENT GETREDIR\r\n").await;
    client.expect(&format!("{DOWN}>2\r\n$10\r\ninvalidate\r\n_\r\n:0\r\n")).await;
    client.expect_silence().await;
}

#[tokio::test(start_paused = true)]
async fn a_save_starts_only_after_its_transaction_has_run() {
    for (command, what) in [("BGSAVE", "saving"), ("BGREWRITEAOF", "append only file rewriting")] {
        let replica = Scripted::leading(Mode::Standalone);
        let server = Server::start(Some(&replica)).await;
        let requests = format!("WATCH k;SET k v;MULTI;{command};EXEC;MULTI;{command};INCR n");
        let mut client = prepared_client(&server, &requests).await;
        let decide = replica.expect_later();
        client.send("EXEC\r\n").await;
        client.expect_silence().await;
        assert_eq!(replica.take_wish(), None);
        assert!(decide.send(Step::Run).is_ok());
        client.expect(&format!("*2\r\n+Background {what} scheduled\r\n:1\r\n")).await;
        assert_eq!(replica.take_wish().as_deref(), Some("save"));
    }
}

#[tokio::test(start_paused = true)]
async fn no_message_follows_a_transaction_that_ends_the_last_subscription() {
    for (protocol, push) in [(2, '*'), (3, '>')] {
        let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
        let requests = format!("HELLO {protocol};MULTI;SUBSCRIBE a;UNSUBSCRIBE;DEBUG SLEEP 1;EXEC;PING");
        let mut client = prepared_client(&server, &requests).await;
        let element = |word: &str| format!("{push}3\r\n${}\r\n{word}\r\n$1\r\na\r\n", word.len());
        let [subscribe, unsubscribe, message] = ["subscribe", "unsubscribe", "message"].map(element);
        server.shared.port.clients.all()[0].send(format!("{message}$1\r\nx\r\n").as_bytes(), usize::MAX);
        client.expect(&format!("*3\r\n{subscribe}:1\r\n{unsubscribe}:0\r\n+OK\r\n+PONG\r\n")).await;
        client.expect_silence().await;
    }
}

#[tokio::test(start_paused = true)]
async fn errors_count_only_if_their_transaction_runs() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    prepared_client(&server, "WATCH k;SET k v;MULTI;SSUBSCRIBE a;EXEC;WATCH k;MULTI;SSUBSCRIBE a;EXEC").await;
    assert_eq!(server.shared.port.stats.errors(), [("ERR".to_owned(), 1)]);
}

#[tokio::test(start_paused = true)]
async fn selecting_the_current_database_does_not_stall_the_pipeline() {
    for (db, name) in [(0, "later"), (1, "")] {
        let replica = Scripted::leading(Mode::Standalone);
        let server = Server::start(Some(&replica)).await;
        let _undecided = replica.expect_later();
        let requests = format!("MULTI;SELECT {db};INCR n;EXEC;CLIENT SETNAME later");
        let _client = prepared_client(&server, &requests).await;
        assert_eq!(server.shared.port.clients.all()[0].name(), name.as_bytes());
    }
}
