//! `bench modules`: the memory of JSON documents, and the CPU time of JSON.SET and BF.ADD relative to SET.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::loadgen::template::{Arg, Template};
use kvorum_testkit::random::Random;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use crate::harness::figures::Rounds;
use crate::harness::report::Table;
use crate::harness::workload::{DEPTHS, Load, Subject, closed, without_snapshots};
use crate::harness::{RoundLength, Run};

/// A document, and its memory in Redis 8.8.0 with RedisJSON 8.8.0.
struct Document {
    name: &'static str,
    text: fn() -> String,
    keys: u32,
    redis_memory_usage: i64,
    redis_used_memory: i64,
}

const DOCUMENTS: [Document; 5] = [
    Document {
        name: "`{}`",
        text: || "{}".to_owned(),
        keys: 500_000,
        redis_memory_usage: 32,
        redis_used_memory: 54,
    },
    Document {
        name: "session, 8 members",
        text: session,
        keys: 50_000,
        redis_memory_usage: 392,
        redis_used_memory: 463,
    },
    Document {
        name: "order, 10 lines",
        text: || order(1),
        keys: 10_000,
        redis_memory_usage: 2240,
        redis_used_memory: 2676,
    },
    Document {
        name: "200 four-member objects",
        text: objects,
        keys: 500,
        redis_memory_usage: 32_488,
        redis_used_memory: 34_622,
    },
    Document {
        name: "768 floats",
        text: floats,
        keys: 500,
        redis_memory_usage: 8232,
        redis_used_memory: 10_302,
    },
];

/// Number of keys of each kind that get writes.
const KEYS: u32 = 3000;

/// The key prefix of each kind of Bloom filter, and the requests that delete and create one.
const FILTERS: [(&str, &str, &str); 2] = [
    ("blm:", "DEL @blm:", "BF.RESERVE @blm: 0.01 1000"),
    ("BLM:", "DEL @BLM:", "BF.RESERVE @BLM: 0.01 10000"),
];

/// The name, key prefix and request of each write. `@1` is a random number.
const WRITES: [(&str, &str, &str); 7] = [
    ("SET", "key:", "SET @key: @1"),
    ("JSON.SET $.total, 10 lines", "doc:", "JSON.SET @doc: $.total @1"),
    ("JSON.SET $.total, 100 lines", "DOC:", "JSON.SET @DOC: $.total @1"),
    ("JSON.SET $.lines[7].qty, 10 lines", "doc:", "JSON.SET @doc: $.lines[7].qty @1"),
    ("JSON.SET $.lines[70].qty, 100 lines", "DOC:", "JSON.SET @DOC: $.lines[70].qty @1"),
    ("BF.ADD, capacity 1,000", "blm:", "BF.ADD @blm: @1"),
    ("BF.ADD, capacity 10,000", "BLM:", "BF.ADD @BLM: @1"),
];

/// Arguments of `cargo xtask bench modules`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Measure CPU time on one server without durability, instead of a cluster of three
    #[arg(long)]
    single: bool,
    #[command(flatten)]
    length: RoundLength,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurements and prints the results.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, _) = args.run.begin()?;
    let single = without_snapshots();
    memory(&Cluster::start_program(&program, single.clone()).await?).await?;
    let shape = if args.single { single } else { Shape { settings: single.settings, ..Shape::default() } };
    cpu_time(&Cluster::start_program(&program, shape).await?, args).await
}

/// Prints the bytes per key.
async fn memory(server: &Cluster) -> Result<()> {
    let client = &mut server.connect(1, 0).await?;
    let mut table = Table::new([
        "Document",
        "Text",
        "Keys",
        "MEMORY USAGE",
        "in Redis",
        "`used_memory` per key",
        "in Redis",
    ]);
    for Document { name, text, keys, redis_memory_usage, redis_used_memory } in DOCUMENTS {
        let text = text();
        ensure!(client.call(&["FLUSHALL", "SYNC"]).await? == Value::ok());
        let before = used_memory(client).await?;
        for first in (0..keys).step_by(500) {
            let numbers = first..keys.min(first + 500);
            let batch: Vec<_> =
                numbers.map(|number| words(&format!("JSON.SET doc:{number} $ {text}"))).collect();
            for reply in client.pipeline(&batch).await? {
                ensure!(reply == Value::ok(), "{name}: {reply}");
            }
        }
        let usage = client.call(&["MEMORY", "USAGE", "doc:100"]).await?.integer().context("a size")?;
        let used = (used_memory(client).await? - before) / i64::from(keys);
        let figures =
            [text.len().try_into()?, keys.into(), usage, redis_memory_usage, used, redis_used_memory];
        table.row([name.to_owned()].into_iter().chain(figures.map(|figure| figure.to_string())));
    }
    println!("{table}");
    Ok(())
}

async fn used_memory(client: &mut Connection) -> Result<i64> {
    Ok(info_fields(&client.call(&["INFO", "memory"]).await?)["used_memory"].parse()?)
}

/// Prints the CPU time of all servers per write.
async fn cpu_time(cluster: &Cluster, args: &Args) -> Result<()> {
    let subject = Subject::ours("Kvorum", cluster)?;
    for (prefix, scale) in [("doc:", 1), ("DOC:", 10)] {
        let request =
            [Arg::Text("JSON.SET"), Arg::Key(prefix), Arg::Text("$"), Arg::Text(order(scale).leak())];
        subject.fill(Template::new(&request), prefix, KEYS).await?;
    }

    let mut us = Rounds::new(DEPTHS.len(), WRITES.len());
    let mut table = Table::new(["Command", "Pipeline", "CPU time (µs)", "Relative to SET"]);
    for (row, depth) in DEPTHS.into_iter().enumerate() {
        for _ in 0..args.run.rounds {
            // In filters that earlier rounds have filled, most additions would change nothing.
            for (prefix, delete, create) in FILTERS {
                subject.fill(Template::parse(delete), prefix, KEYS).await?;
                subject.fill(Template::parse(create), prefix, KEYS).await?;
            }
            for (column, (_, prefix, line)) in WRITES.into_iter().enumerate() {
                let load = Load { keys: KEYS, ..Load::new(depth, closed(args.length.seconds)) };
                us.push(row, column, subject.measure(&Template::parse(line), prefix, load).await?.server_us);
            }
        }
        for (column, (name, ..)) in WRITES.into_iter().enumerate() {
            let time = us.spread(row, column);
            let ratio = us.ratios(row, column, 0);
            table.row([name.to_owned(), depth.to_string(), time.to_string(), ratio.to_string()]);
        }
    }
    println!("{table}");
    Ok(())
}

/// Replaces each `~` with letters, evenly, so that the text has this many bytes.
fn padded(text: &str, bytes: usize) -> String {
    let mut text = text.to_owned();
    for gaps in (1..=text.matches('~').count()).rev() {
        text = text.replacen('~', &"x".repeat((bytes + gaps - text.len()) / gaps), 1);
    }
    text
}

fn session() -> String {
    let user = r#""user":48213,"name":"Ann","email":"ann@example.com","roles":["editor","viewer"]"#;
    padded(&format!(r#"{{"id":"~",{user},"created":1700000000123,"locale":"en-GB","active":true}}"#), 193)
}

/// An order of `scale` times ten lines.
fn order(scale: usize) -> String {
    let line =
        |n| format!(r#"{{"sku":"SKU-{n:05}","name":"~{n}","qty":{},"price":{}.99}}"#, 1 + n % 5, 10 + n);
    let lines = (0..10 * scale).map(line).collect::<Vec<_>>().join(",");
    let customer = r#"{"id":48213,"name":"Ann","address":{"street":"~","city":"Leeds","zip":"LS14AP"}}"#;
    let text =
        format!(r#"{{"id":900001,"status":"paid","customer":{customer},"lines":[{lines}],"total":474.7}}"#);
    padded(&text, 884 * scale)
}

fn objects() -> String {
    let object = |n| format!(r#"{{"id":{n},"name":"~{n}","score":{}.37,"active":{}}}"#, n % 100, n % 2 == 0);
    padded(&format!("[{}]", (0..200).map(object).collect::<Vec<_>>().join(",")), 11_254)
}

/// An embedding of 6,825 bytes: 88 numbers have five decimal places, and the others six.
fn floats() -> String {
    let mut random = Random::new(1);
    let float = |n| format!("{:.*}", if n < 88 { 5 } else { 6 }, random.below(1_000_000) as f64 / 1e6);
    format!("[{}]", (0..768).map(float).collect::<Vec<_>>().join(","))
}
