//! WATCH when the leader changes.

use super::*;

const TRANSACTION: &str = "MULTI\r\nSET bar 2\r\nEXEC\r\n";

#[tokio::test(start_paused = true)]
async fn a_watch_that_failed_stops_the_next_transaction_only() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    replica.elect(0, 2, 2);
    client.send("WATCH bar\r\n").await;
    client.expect("-MOVED 5061 10.0.0.2:7000\r\n").await;
    replica.elect(0, 3, 1);
    client.send(&TRANSACTION.repeat(2)).await;
    client.expect("+OK\r\n+QUEUED\r\n*-1\r\n+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_keeps_a_guard_through_the_next_one() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 0\r\n").await;
    client.expect("+OK\r\n").await;
    replica.elect(0, 2, 2);
    client.send(&format!("WATCH bar\r\nSET bar 1\r\n{TRANSACTION}GET bar\r\n")).await;
    client.expect("+OK\r\n+OK\r\n+OK\r\n+QUEUED\r\n*-1\r\n$1\r\n1\r\n").await;
}
