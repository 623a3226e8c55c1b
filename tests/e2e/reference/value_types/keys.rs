//! The features that act on one key of one server.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::{Cluster, Connection, Value};

use super::sample::{EXPIRES_AT_MS, Sample, State};
use super::table::ValueType;
use crate::suite::operate::console_keys::{Api, encode, names};

const SNAPSHOT_CHUNK_BYTES: i64 = 64 << 10;

/// The most memory that a slot takes in addition to its keys.
const SLOT_BYTES: i64 = 512;

/// The server must be empty, and is left empty.
pub(super) async fn check(server: &Cluster, sample: &Sample) -> Result<()> {
    let client = &mut server.connect(1, 0).await?;
    memory_accounting(client, sample).await.context("memory accounting")?;
    transactions(server, client, sample).await.context("transactions")?;
    scripts(client, sample).await.context("scripts")?;
    dump_and_restore(client, sample).await.context("DUMP and RESTORE")?;
    acl_categories(server, client, sample).await.context("ACL categories")?;
    key_browser(server, client, sample).await.context("key browser")?;
    notifications(server, client, sample).await.context("notifications")?;
    expiration(server, client, sample).await.context("TTL")?;
    eviction(server, client, sample).await.context("eviction")
}

async fn dataset_bytes(client: &mut Connection) -> Result<i64> {
    Ok(info_fields(&client.call(&["INFO", "memory"]).await?)["used_memory_dataset"].parse()?)
}

async fn memory_accounting(client: &mut Connection, sample: &Sample) -> Result<()> {
    let empty = dataset_bytes(client).await?;
    sample.create(client).await?;
    let usage = sample.integer(client, "MEMORY USAGE @").await?;
    ensure!(usage > 0 && (usage > SNAPSHOT_CHUNK_BYTES) == sample.is_large, "MEMORY USAGE is {usage}");
    let others = dataset_bytes(client).await? - usage;
    ensure!((empty..=empty + SLOT_BYTES).contains(&others), "{others} bytes belong to no key");

    sample.run(client, sample.kind.write).await?;
    let usage = sample.integer(client, "MEMORY USAGE @").await?;
    ensure!(dataset_bytes(client).await? == others + usage);
    sample.run(client, "UNLINK @").await?;
    ensure!(dataset_bytes(client).await? == empty);
    Ok(())
}

async fn transactions(server: &Cluster, client: &mut Connection, sample: &Sample) -> Result<()> {
    let ValueType { read, write, .. } = sample.kind;
    let watcher = &mut server.connect(1, 0).await?;
    sample.create(client).await?;
    sample.run(watcher, "WATCH @").await?;
    let reply = sample.run(client, &format!("WATCH @; {read}; MULTI; {read}; {write}; {read}; EXEC")).await?;
    let replies = reply.items().context("a read aborted the transaction")?;
    ensure!(replies[0] == *sample.reply(State::Created) && replies[2] == *sample.reply(State::Changed));
    ensure!(sample.run(watcher, "MULTI; DEL @; EXEC").await? == Value::Null, "WATCH missed the write");
    sample.verify(client, State::Changed).await
}

async fn scripts(client: &mut Connection, sample: &Sample) -> Result<()> {
    const CALL: &str = "redis.call(unpack(ARGV))";
    let ValueType { read, write, .. } = sample.kind;
    sample.create(client).await?;
    sample
        .expect_error(client, &format!("EVAL_RO {CALL} 1 @ {write}"), "Write commands are not allowed")
        .await?;
    // A script that exceeds its memory limit is rolled back.
    sample.expect_error(client, &format!("EVAL {CALL}string.rep('x',2^30) 1 @ {write}"), "memory").await?;
    let reply = sample.run(client, &format!("EVAL_RO return({CALL}) 1 @ {read}")).await?;
    ensure!(reply == *sample.reply(State::Created), "a failed script changed the value");
    sample.run(client, &format!("EVAL {CALL} 1 @ {write}")).await?;
    sample.verify(client, State::Changed).await
}

async fn dump_and_restore(client: &mut Connection, sample: &Sample) -> Result<()> {
    sample.create(client).await?;
    let Value::Bulk(payload) = sample.run(client, "DUMP @").await? else { anyhow::bail!("no payload") };
    let mut restore = words(&format!("RESTORE restored {EXPIRES_AT_MS} ABSTTL"));
    restore.insert(3, payload);
    ensure!(client.call(&restore).await? == Value::ok());
    sample.run(client, "RENAME restored @").await?;
    sample.verify_and_change(client).await
}

async fn acl_categories(server: &Cluster, admin: &mut Connection, sample: &Sample) -> Result<()> {
    let ValueType { category, read, write, .. } = sample.kind;
    let user = &mut server.connect(1, 0).await?;
    sample.run(user, "ACL SETUSER ann on nopass; AUTH ann any").await?;
    for (rules, may_read, may_write) in [
        (format!("~* +@{category}"), true, true),
        (format!("~* +@all -@{category}"), false, false),
        (format!("~other +@{category}"), false, false),
        (format!("%R~* +@{category}"), true, false),
        ("~* +@read".to_owned(), true, false),
        ("~* +@write".to_owned(), false, true),
    ] {
        ensure!(
            admin.call(&words(&format!("ACL SETUSER ann resetkeys -@all {rules}"))).await? == Value::ok()
        );
        if may_write {
            sample.create(admin).await?;
        }
        for (line, is_allowed) in [(read, may_read), (write, may_write)] {
            if is_allowed {
                sample.run(user, line).await.with_context(|| rules.clone())?;
            } else {
                sample.expect_error(user, line, "NOPERM").await.with_context(|| rules.clone())?;
            }
        }
    }
    sample.run(admin, "ACL DELUSER ann").await.map(drop)
}

async fn key_browser(server: &Cluster, client: &mut Connection, sample: &Sample) -> Result<()> {
    let ValueType { name, shown, .. } = sample.kind;
    let api = Api::new(server, 1);
    sample.create(client).await?;
    let listing = api.pages(&format!("keys?type={name}")).await?;
    ensure!(names(&listing) == [&sample.key]);
    let page = api.get(&format!("value?key={}", encode(&sample.key))).await?;
    ensure!(page["type"] == *name && page["ttl_ms"].as_i64() > Some(0));
    ensure!(page["bytes"] == sample.integer(client, "MEMORY USAGE @").await?);
    ensure!(
        page["rows"][0].is_array() && (sample.is_large || page["rows"].to_string().contains(shown)),
        "{page}"
    );
    sample.verify(client, State::Created).await
}

/// Enables one class of notifications, and subscribes to those of the sample.
async fn subscribe(server: &Cluster, sample: &Sample, class: char) -> Result<Connection> {
    let mut subscriber = server.connect(1, 0).await?;
    sample.run(&mut subscriber, &format!("CONFIG SET notify-keyspace-events K{class}")).await?;
    subscriber.call(&["SUBSCRIBE", &channel(sample)]).await?;
    Ok(subscriber)
}

fn channel(sample: &Sample) -> String {
    format!("__keyspace@0__:{}", sample.key)
}

async fn expect_event(subscriber: &mut Connection, event: &str) -> Result<()> {
    let message = subscriber.receive().await?;
    ensure!(
        message.items().and_then(<[_]>::last) == Some(&Value::bulk(event)),
        "{message} instead of {event}"
    );
    Ok(())
}

async fn notifications(server: &Cluster, client: &mut Connection, sample: &Sample) -> Result<()> {
    let ValueType { write, event, .. } = sample.kind;
    sample.create(client).await?;
    let subscriber = &mut subscribe(server, sample, event.map_or('A', |(class, _)| class)).await?;
    sample.run(client, write).await?;
    client.call(&["PUBLISH", &channel(sample), "end"]).await?;
    if let Some((_, name)) = event {
        expect_event(subscriber, name).await?;
    }
    expect_event(subscriber, "end").await
}

async fn expiration(server: &Cluster, client: &mut Connection, sample: &Sample) -> Result<()> {
    sample.create(client).await?;
    let subscriber = &mut subscribe(server, sample, 'x').await?;
    ensure!(sample.integer(client, "PERSIST @; TTL @").await? == -1);
    sample.run(client, "PEXPIRE @ 1").await?;
    expect_event(subscriber, "expired").await?;
    ensure!(sample.integer(client, "DBSIZE").await? == 0);
    Ok(())
}

async fn eviction(server: &Cluster, client: &mut Connection, sample: &Sample) -> Result<()> {
    sample.create(client).await?;
    let subscriber = &mut subscribe(server, sample, 'e').await?;
    let limit = sample.integer(client, "MEMORY USAGE @").await? - 1;
    sample.run(client, &format!("CONFIG SET maxmemory-policy noeviction maxmemory {limit}")).await?;
    sample.expect_error(client, sample.kind.write, "OOM").await?;
    sample.verify(client, State::Created).await?;
    sample.run(client, "CONFIG SET maxmemory-policy allkeys-lru").await?;
    expect_event(subscriber, "evicted").await?;
    ensure!(sample.integer(client, "CONFIG SET maxmemory 0; DBSIZE").await? == 0);
    Ok(())
}
