//! Replays conversations with Redis's modules, in RESP2 and RESP3.
//!
//! They were recorded from Redis 8.8.0 with RedisBloom 8.8.0, RedisJSON 8.10.0 and RedisTimeSeries 8.10.0. An `import` recording reads
//! and changes the keys of an RDB file that this version of Redis wrote, and then restores its DUMP payloads.
//!
//! A line has `argv`, `resp2` and, if it differs, `resp3`, with bytes as Latin-1. `events` lists keyspace notifications. `quirk` marks
//! an apparent defect of the module, which is not compared.

mod comparison;
mod differences;

use crate::support::{Server, connect, create};
use differences::Differences;
use flate2::read::GzDecoder;
use kvorum_cluster::Mode;
use kvorum_testkit::client::blocking::Plain;
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary::workspace;
use kvorum_testkit::os::ports::PortBlock;
use serde_json::{Value, json};
use std::fs::File;
use std::process::Command;
use tempfile::TempDir;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_series_reply_as_the_module_does() {
    let mut player = Player::start().await;
    player.replay("timeseries", None, differences::TIME_SERIES);
    for classes in ["Eg", "Ed", "Egd"] {
        player.client.call(&["CONFIG", "SET", "notify-keyspace-events", classes]).unwrap();
        player.client.call(&["TS.INCRBY", "counter", "1"]).unwrap();
        assert_eq!(player.notifications(), json!([["ts.incrby", "counter"]]));
    }
    player.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_replies_as_the_module_does() {
    let mut player = Player::start().await;
    player.replay("json", None, differences::JSON);
    player.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probabilistic_types_reply_as_the_module_does() {
    let mut player = Player::start().await;
    player.replay("probabilistic", None, differences::PROBABILISTIC);
    player.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_of_redis_8_8_reply_the_same_after_an_import() {
    let mut player = Player::start().await;
    player.replay("import-8.8", Some("modules-8.8/dump.rdb"), &[]);
    player.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_of_redis_7_4_reply_the_same_after_an_import() {
    let mut player = Player::start().await;
    player.replay("import-7.4", Some("modules-7.4/dump.rdb"), differences::IMPORT_7_4);
    player.server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filters_follow_the_cluster_settings() {
    let mut player = Player::start().await;
    for (line, expected) in [
        ("CONFIG SET bf-error-rate 1", "between 0 and 1"),
        ("CONFIG SET bf-error-rate 0.9 bf-initial-size 7 bf-expansion-factor 0", "OK"),
        ("CONFIG SET cf-initial-size 12 cf-bucket-size 3 cf-max-iterations 5 cf-expansion-factor 7", "OK"),
        ("CONFIG GET bf-error-rate", "0.25"),
        ("BF.ADD b x", "1"),
        ("BF.DEBUG b", "capacity:7 size:1 ratio:0.25"),
        ("CF.ADD c x", "1"),
        ("CF.DEBUG c", "bktsize:3 buckets:4 items:1 deletes:0 filters:1 max_iterations:5 expansion:8"),
        ("CONFIG SET cf-max-expansions 1", "OK"),
        ("CF.ADD c y", "Maximum expansions reached"),
    ] {
        let reply = player.client.call(&Vec::from_iter(line.split(' '))).unwrap().render();
        assert!(reply.contains(expected), "{line}: {reply}");
    }
    player.server.stop().await;
}

/// A server, with one connection for commands and one for notifications.
struct Player {
    server: Server,
    client: Plain,
    listener: Plain,
    _dir: TempDir,
}

impl Player {
    async fn start() -> Player {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(dir.path(), PortBlock::take().unwrap(), |_| {}).await;
        create(&server, Mode::Standalone, 1, 16).await;
        connect(server.base_port()).await;
        let open = || Plain::open(("127.0.0.1", server.base_port())).unwrap();
        let client = open();
        let mut listener = open();
        listener.call(&["PSUBSCRIBE", "__keyevent@0__:*"]).unwrap();
        Player { server, client, listener, _dir: dir }
    }

    /// Checks that exactly the accepted lines differ. With an RDB file, each protocol starts from its keys.
    fn replay(&mut self, recording: &str, rdb_file: Option<&str>, accepted: &Differences) {
        let lines = load(recording);
        let mut faults = Vec::new();
        for protocol in ["2", "3"] {
            self.client.call(&["HELLO", protocol]).unwrap();
            if let Some(file) = rdb_file {
                self.import(file);
            }
            for (number, line) in (1..).zip(&lines) {
                let kind = accepted.iter().find(|(_, numbers)| numbers.contains(&number));
                let fault = match (self.play(line, protocol), kind) {
                    _ if line.get("quirk").is_some() => continue,
                    (Some(difference), None) => difference,
                    (None, Some((kind, _))) => format!("equal, but listed under: {kind}"),
                    _ => continue,
                };
                faults.push(format!(
                    "{recording}:{number} RESP{protocol} {:.200}: {fault}",
                    line["argv"].to_string()
                ));
            }
        }
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }

    /// Sends a line's command, and describes the difference from the recording, if any.
    fn play(&mut self, line: &Value, protocol: &str) -> Option<String> {
        let argv: Vec<_> = line["argv"].as_array().unwrap().iter().map(bytes).collect();
        let reply = self.client.call(&argv).unwrap();
        if let Some(recorded) = line.get("events") {
            let events = self.notifications();
            if events != *recorded {
                return Some(format!("notifies {events} instead of {recorded}"));
            }
        }
        let recorded = bytes(line.get(format!("resp{protocol}")).unwrap_or(&line["resp2"]));
        let (recorded, _) = Reply::parse(&recorded).unwrap().unwrap();
        if reply == recorded || comparison::is_same(line, recorded.clone(), reply.clone()) {
            return None;
        }
        Some(format!("{:?} instead of {:?}", reply.render(), recorded.render()))
    }

    fn import(&mut self, file: &str) {
        self.client.call(&["FLUSHALL"]).unwrap();
        let file = workspace().join("crates/transfer/tests/data").join(file);
        let target = format!("127.0.0.1:{}", self.server.base_port());
        succeed(
            Command::new(env!("CARGO_BIN_EXE_kvorum")).args(["import", "--to", &target, "--from"]).arg(file),
        )
        .unwrap();
    }

    /// The events since the last call, each with its key.
    fn notifications(&mut self) -> Value {
        self.client.call(&["PUBLISH", "__keyevent@0__:end", ""]).unwrap();
        let mut events = Vec::new();
        loop {
            let Reply::Array(message) = self.listener.receive().unwrap() else { panic!("not a message") };
            match message[2].text().unwrap().split_once(':').unwrap().1 {
                "end" => return Value::Array(events),
                event => events.push(json!([event, message[3].text()])),
            }
        }
    }
}

fn load(recording: &str) -> Vec<Value> {
    let folder = workspace().join("crates/server/tests/in_process/modules/recordings");
    let file = File::open(folder.join(format!("{recording}.jsonl.gz"))).unwrap();
    let text = std::io::read_to_string(GzDecoder::new(file)).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn bytes(text: &Value) -> Vec<u8> {
    text.as_str().unwrap().chars().map(|letter| u8::try_from(letter).unwrap()).collect()
}
