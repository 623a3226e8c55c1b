//! One memory budget: what a server holds, what gives way, and how rejections show.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use crate::support::{leader, start};

async fn single_server(memory: &str) -> Result<(Cluster, Connection)> {
    let settings = vec![format!("server-memory = \"{memory}\"")];
    let cluster = start(Shape { settings, ..Shape::standalone(1, "none") }).await?;
    let client = leader(&cluster).await?;
    Ok((cluster, client))
}

async fn info(client: &mut Connection, name: &str) -> Result<u64> {
    Ok(info_fields(&client.call_within(TIMEOUT, &["INFO"]).await?)
        .get(name)
        .context(name.to_owned())?
        .parse()?)
}

/// Runs a line for each number, which takes the place of `#`. Returns the number of errors.
async fn errors(client: &mut Connection, numbers: std::ops::Range<u32>, line: &str) -> Result<usize> {
    let requests: Vec<_> = numbers.map(|n| words(&line.replace('#', &n.to_string()))).collect();
    Ok(client.pipeline_within(TIMEOUT, &requests).await?.iter().filter_map(Value::error).count())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_holds_as_much_as_a_store_and_rejects_nothing() -> Result<()> {
    let (_cluster, mut client) = single_server("16mb").await?;
    let set = format!("SET k# {}", "x".repeat(10_000));
    assert!(errors(&mut client, 0..1_500, &set).await? > 0);
    assert!(info(&mut client, "used_memory_dataset").await? >= 12 << 20);
    client.call(&words("CONFIG SET maxmemory-policy allkeys-lru")).await?;
    assert_eq!(errors(&mut client, 1_500..4_000, &set).await?, 0);
    assert!((11 << 20..17 << 20).contains(&info(&mut client, "used_memory_dataset").await?));

    client.call(&words("CONFIG SET server-memory 4mb")).await?;
    assert_eq!(errors(&mut client, 4_000..4_500, &set).await?, 0);
    wait::until("the cache has shrunk", async || {
        ensure!(info(&mut client, "used_memory_dataset").await? <= 3 << 20);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_doctor_reports_a_full_shard() -> Result<()> {
    let (_cluster, mut client) = single_server("64mb").await?;
    client.pipeline(&["SETRANGE k 8000000 x", "CONFIG SET maxmemory 1mb"].map(words)).await?;
    wait::until("MEMORY DOCTOR reports OOM", async || {
        let report = client.call(&["MEMORY", "DOCTOR"]).await?.to_string();
        ensure!(report.contains("rejects writes with OOM"), "{report}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejection_in_an_empty_shard_shows_in_metrics_status_and_log() -> Result<()> {
    let (cluster, mut client) = single_server("16mb").await?;
    let mut rejected = 0.0;
    wait::until("the rejections are visible", async || {
        let large = "SETBIT k 4000000000 1";
        client.pipeline(&[large, "MULTI", large, "EXEC"].map(words)).await?;
        for script in ["redis.pcall(#)", "pcall(redis.call, #)", "redis.call(#)", "return {redis.pcall(#)}"] {
            client.call(&["EVAL", &script.replace('#', "'SETBIT', 'k', '4000000000', 1"), "0"]).await?;
        }
        rejected += 6.0;
        let metrics = Exposition::parse(&http::get(&cluster.http_addr(1), "/metrics").await?.body)?;
        ensure!(metrics.value("kvorum_memory_rejections_total", &[("cause", "data")]) == rejected);
        ensure!(metrics.value("kvorum_memory_full", &[]) == 1.0);
        let status = cluster.kvorum(&["cluster", "status", "--server", &cluster.peer_addr(1)]).output()?;
        let text = String::from_utf8(status.stdout)?;
        ensure!(status.status.code() == Some(3) && text.contains("24mb"), "{text}");
        ensure!(cluster.log(1).contains("rejected with OOM"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tracking_is_charged_its_real_size_and_shrinks_with_the_pool() -> Result<()> {
    const KEYS: u32 = 60_000;
    let (_cluster, mut client) = single_server("128mb").await?;
    client.call(&words("CLIENT TRACKING ON")).await?;
    errors(&mut client, 0..KEYS, "STRLEN entity:00000000#").await?;
    assert_eq!(info(&mut client, "tracking_total_keys").await?, u64::from(KEYS));
    wait::until("the table is measured", async || {
        ensure!(info(&mut client, "server_memory_tracking").await? > 200 * u64::from(KEYS));
        ensure!(info(&mut client, "server_memory_other").await? < 4 << 20);
        Ok(())
    })
    .await?;
    client.call(&words("CONFIG SET server-memory 16mb")).await?;
    wait::until("the table has shrunk", async || {
        ensure!(info(&mut client, "tracking_total_keys").await? < 50_000);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parallel_scripts_share_the_pool() -> Result<()> {
    const FILL: &str = "local t = {} for i = 1, 38 do t[i] = string.rep('x', 1e6 + i) end";
    let (cluster, mut client) = single_server("128mb").await?;
    let mut holder = leader(&cluster).await?;
    let holding = tokio::spawn(async move {
        holder.call_within(TIMEOUT, &["EVAL_RO", &format!("{FILL} while true do end"), "0"]).await
    });
    wait::until("one script holds its memory", async || {
        ensure!(info(&mut client, "server_memory_scripts").await? > 55_000_000);
        Ok(())
    })
    .await?;
    let second = ["EVAL_RO", &format!("{FILL} for i = 1, 1e6 do end return #t"), "0"];
    let reply = client.call_within(TIMEOUT, &second).await?;
    assert!(reply.error().is_some_and(|error| error.starts_with("OOM The script")), "{reply}");
    client.call(&words("SCRIPT KILL")).await?;
    holding.await??;
    assert_eq!(client.call_within(TIMEOUT, &second).await?, Value::Integer(38));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_requests_that_exceed_the_pool_together_take_turns() -> Result<()> {
    let (cluster, _client) = single_server("4mb").await?;
    let address = cluster.leader(0).await?;
    let mut clients = Vec::new();
    for _ in 0..100 {
        clients.push(Connection::open(&address).await?);
    }
    let set = ["SET", "k", &"x".repeat(300_000)];
    let replies =
        futures::future::try_join_all(clients.iter_mut().map(|client| client.call_within(TIMEOUT, &set)));
    assert_eq!(replies.await?, vec![Value::ok(); 100]);
    Ok(())
}
