//! One server in this process, from its first start to its second, over a real socket.

use crate::support::{Server, connect, create};
use kvorum_cluster::Mode;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait::{self, TIMEOUT};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

struct Client(TcpStream);

impl Client {
    async fn connect(port: u16) -> Client {
        Client(connect(port).await)
    }

    async fn send(&mut self, requests: &str) {
        self.0.write_all(requests.as_bytes()).await.unwrap();
    }

    async fn expect(&mut self, requests: &str, replies: &str) {
        self.send(requests).await;
        let mut got = vec![0; replies.len()];
        let read = tokio::time::timeout(TIMEOUT, self.0.read_exact(&mut got)).await;
        assert_eq!(String::from_utf8_lossy(&got), replies, "{requests} ({read:?})");
    }

    /// Sends one request until its reply is this one.
    async fn expect_in_time(&mut self, request: &str, reply: &str) {
        let ask = async || {
            self.send(request).await;
            let mut got = vec![0; 4096];
            let read = self.0.read(&mut got).await.unwrap();
            let got = String::from_utf8_lossy(&got[..read]);
            anyhow::ensure!(got == reply, "the reply is {got:?}");
            Ok(())
        };
        wait::until(&format!("{request:?} returns {reply:?}"), ask).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_one_server() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), PortBlock::take().unwrap(), |_| {}).await;
    let base_port = server.base_port();

    // Before there is a cluster, the base port answers for an empty node.
    let mut client = Client::connect(base_port).await;
    client
        .expect("PING\r\nGET bar\r\nDBSIZE\r\n", "+PONG\r\n-CLUSTERDOWN Hash slot not served\r\n:0\r\n")
        .await;

    create(&server, Mode::Cluster, 2, 1).await;
    // The same connection serves as soon as there is a leader; slots of the other shard are on the next port.
    client.expect_in_time("SET bar 1\r\n", "+OK\r\n").await;
    let moved = format!("-MOVED 12182 127.0.0.1:{}\r\n", base_port + 1);
    client.expect_in_time("GET foo\r\n", &moved).await;
    client
        .expect(
            "INCR bar\r\nGET bar\r\nMGET bar foo\r\nSET bar 5 PX 1\r\nEXPIRE bar x\r\nPING\r\n",
            ":2\r\n$1\r\n2\r\n-CROSSSLOT Keys in request don't hash to the same slot\r\n+OK\r\n\
             -ERR value is not an integer or out of range\r\n+PONG\r\n",
        )
        .await;
    client.expect_in_time("GET bar\r\n", "$-1\r\n").await;
    let mut other = Client::connect(base_port + 1).await;
    other.expect("SET foo hello\r\nSTRLEN foo\r\nDBSIZE\r\n", "+OK\r\n:5\r\n:1\r\n").await;
    let pipeline = "APPEND foo !\r\n".repeat(1_000);
    let replies: String = (6..1_006).map(|length| format!(":{length}\r\n")).collect();
    other.expect(&pipeline, &replies).await;
    // Larger than an entry of the log may be: it goes in chunks, and what comes behind it runs behind it.
    let large = "x".repeat(9 << 20);
    let pipeline = format!(
        "SET foo first\r\n*3\r\n$3\r\nSET\r\n$3\r\nfoo\r\n${}\r\n{large}\r\nSTRLEN foo\r\nAPPEND foo !\r\nGET foo\r\n",
        large.len()
    );
    let replies = format!("+OK\r\n+OK\r\n:{0}\r\n:{1}\r\n${1}\r\n{large}!\r\n", large.len(), large.len() + 1);
    other.expect(&pipeline, &replies).await;
    other.expect("SET foo small\r\n", "+OK\r\n").await;
    let mset = format!(
        "*5\r\n$4\r\nMSET\r\n$3\r\nfoo\r\n${0}\r\n{large}\r\n$8\r\n{{foo}}bar\r\n${0}\r\n{large}\r\n",
        large.len()
    );
    other.expect(&mset, "+OK\r\n").await;
    let ports = server.stop().await;

    // What was acknowledged is there after a restart.
    let server = Server::start(dir.path(), ports, |_| {}).await;
    server.until_leading(2).await;
    let mut other = Client::connect(base_port + 1).await;
    other.expect("STRLEN foo\r\nSTRLEN {foo}bar\r\nDBSIZE\r\n", ":9437184\r\n:9437184\r\n:2\r\n").await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standalone_server() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), PortBlock::take().unwrap(), |_| {}).await;
    let base_port = server.base_port();
    create(&server, Mode::Standalone, 1, 16).await;
    let mut client = Client::connect(base_port).await;
    client.expect_in_time("SET a 1\r\n", "+OK\r\n").await;
    client
        .expect(
            "MSET b 2 foo 3\r\nMGET a b foo\r\nSELECT 9\r\nGET a\r\nSET a 9\r\nSELECT 0\r\nGET a\r\n",
            "+OK\r\n*3\r\n$1\r\n1\r\n$1\r\n2\r\n$1\r\n3\r\n+OK\r\n$-1\r\n+OK\r\n+OK\r\n$1\r\n1\r\n",
        )
        .await;
    client.expect("CLUSTER INFO\r\n", "-ERR This instance has cluster support disabled\r\n").await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_scripts_that_read_hinder_no_one_and_can_be_killed() {
    const SCRIPTS_RUN: &str =
        "-BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n";
    const FUNCTIONS_RUN: &str =
        "-BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.\r\n";
    const NOTHING_RUNS: &str = "-NOTBUSY No scripts in execution right now.\r\n";
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), PortBlock::take().unwrap(), |_| {}).await;
    let base_port = server.base_port();
    create(&server, Mode::Standalone, 1, 1).await;
    let mut client = Client::connect(base_port).await;
    client.expect_in_time("SET a 1\r\n", "+OK\r\n").await;
    client.expect_in_time("CONFIG SET script-work-limit 100000000000\r\n", "+OK\r\n").await;
    client.expect("SCRIPT KILL\r\nFUNCTION KILL\r\n", &NOTHING_RUNS.repeat(2)).await;

    let mut other = Client::connect(base_port).await;
    other.send("EVAL_RO 'while redis.pcall(\"get\", KEYS[1]) do end' 1 a\r\n").await;
    client.expect_in_time("FUNCTION KILL\r\n", SCRIPTS_RUN).await;
    client
        .expect(
            "INCR a\r\nEVAL 'return redis.call(\"incr\", KEYS[1])' 1 a\r\nGET a\r\n",
            ":2\r\n:3\r\n$1\r\n3\r\n",
        )
        .await;
    client.expect("SCRIPT KILL\r\n", "+OK\r\n").await;
    let killed = "-ERR Script killed by user with SCRIPT KILL... script: ";
    let place = "8bb02fc4651a74a780a0e7b78421c8c9b23229fc, on @user_script:1.\r\n";
    other.expect("", &format!("{killed}{place}")).await;
    client.expect_in_time("SCRIPT KILL\r\n", NOTHING_RUNS).await;

    let library = "#!lua name=l\\nredis.register_function{function_name='f', flags={'no-writes'}, callback=function() while true do end end}";
    client.expect(&format!("FUNCTION LOAD \"{library}\"\r\n"), "$1\r\nl\r\n").await;
    other.send("FCALL_RO f 0\r\n").await;
    client.expect_in_time("SCRIPT KILL\r\n", FUNCTIONS_RUN).await;
    client.expect("FUNCTION KILL\r\n", "+OK\r\n").await;
    other.expect("", &format!("{killed}f, on @user_function:2.\r\n")).await;
    server.stop().await;
}
