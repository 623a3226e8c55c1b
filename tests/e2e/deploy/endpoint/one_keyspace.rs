//! A differential test: three shards that exchange slots must answer random pipelines like a single Redis.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::fault::reshard::Resharder;
use kvorum_testkit::random::Random;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::wait::{self, Fatal, TIMEOUT};
use kvorum_testkit::{Connection, Proxy, Shape, Value, repetitions};

use super::start;

const KEYS: u64 = 24;
const MIGRATIONS: u64 = 8;

/// `@` is a random key, `=` the previous key, and `#` a random number. `;` separates commands.
const TEMPLATES: [&str; 18] = [
    "MSET @ # @ # = # @ # @ # @ #",
    "MSET @ # @",
    "MGET @ @ = @ @ @",
    "DEL @ @ =",
    "UNLINK @ @",
    "EXISTS @ @ = @",
    "TOUCH @ @ @",
    "GET @ ; INCR = ; GET =",
    "APPEND @ #",
    "RPUSH @ # #",
    "LPOP @",
    "DEL @ ; RPUSH = # ; BLPOP = 0",
    "MULTI ; GET @ ; INCRBY = # ; EXEC",
    "EVAL return{redis.call('TYPE',KEYS[1]),redis.call('SET',KEYS[1],ARGV[1])} 1 @ #",
    "ECHO #",
    "DBSIZE",
    "KEYS *",
    "FLUSHDB",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_pipelines_get_the_replies_of_one_redis_while_slots_migrate() -> Result<()> {
    let (mut random, _) = Random::for_run("one_keyspace");
    let cluster = start(Shape::default(), &[]).await?;
    let proxy = Proxy::start(&cluster, &["--failover-hold-ms=30000"]).await?;
    let redis = Redis::reference(&[])?;
    let mut oracle = Connection::open(&redis.addr()).await?;
    let mut clients = [("endpoint", cluster.connect_endpoint(1).await?), ("proxy", proxy.connect().await?)];
    let resharder = Resharder::start(cluster.addrs(), random.fork()).await?;
    let mut compare_both = async || {
        for (name, client) in &mut clients {
            compare(&pipeline(&mut random), client, &mut oracle).await.context(*name)?;
        }
        anyhow::Ok(())
    };
    for _ in 0..repetitions(30, 1_000) {
        compare_both().await?;
    }
    wait::until("enough slots have migrated", async || {
        compare_both().await.context(Fatal)?;
        ensure!(resharder.migrations() >= MIGRATIONS);
        Ok(())
    })
    .await
}

fn pipeline(random: &mut Random) -> Vec<String> {
    let mut commands = Vec::new();
    let mut key = String::new();
    for _ in 0..=random.below(40) {
        for template in TEMPLATES[random.below(TEMPLATES.len() as u64) as usize].split(" ; ") {
            let arguments = template.split(' ').map(|word| match word {
                "@" => {
                    key = format!("key:{}", random.below(KEYS));
                    key.clone()
                }
                "=" => key.clone(),
                "#" => random.below(100).to_string(),
                word => word.to_owned(),
            });
            commands.push(arguments.collect::<Vec<_>>().join(" "));
        }
    }
    commands
}

async fn compare(commands: &[String], client: &mut Connection, oracle: &mut Connection) -> Result<()> {
    let requests: Vec<_> = commands.iter().map(|command| words(command)).collect();
    let replies = client.pipeline_within(TIMEOUT, &requests).await.with_context(|| commands.join("\n"))?;
    let expected = oracle.pipeline_within(TIMEOUT, &requests).await?;
    for (index, (mut ours, mut theirs)) in replies.into_iter().zip(expected).enumerate() {
        if let ("KEYS *", Value::Array(ours), Value::Array(theirs)) =
            (commands[index].as_str(), &mut ours, &mut theirs)
        {
            ours.sort_by_key(Value::text);
            theirs.sort_by_key(Value::text);
        }
        ensure!(ours == theirs, "{}\nreturned {ours}, Redis {theirs}", commands[..=index].join("\n"));
    }
    Ok(())
}
