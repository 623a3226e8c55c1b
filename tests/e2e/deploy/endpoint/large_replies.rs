//! Pipelines whose replies are so large that the leader ends their batches early.

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Proxy, Shape, Value};

use super::events::{flatten, next};
use super::start;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_behind_large_replies_run_and_are_counted_once() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none"), &[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let (mut client, mut monitor) = (proxy.connect().await?, cluster.connect_endpoint(1).await?);
    client.run("SETRANGE large 399999 x").await?;
    monitor.run("MONITOR").await?;
    let script = "EVAL return{redis.call('INCR','n'),redis.call('GET','large')} 0";
    for commands in [["GET large", "INCR n"], ["GET large", script]] {
        client.run("DEL n").await?;
        client.run("CONFIG RESETSTAT").await?;
        let requests: Vec<_> = commands.repeat(20).into_iter().map(words).collect();
        let replies = client.pipeline_within(TIMEOUT, &requests).await?;
        for (n, pair) in (1..).zip(replies.chunks(2)) {
            let count = if let Value::Array(parts) = &pair[1] { &parts[0] } else { &pair[1] };
            assert_eq!((flatten(&pair[0]).len(), count), (400_000, &Value::Integer(n)));
        }
        let info = flatten(&client.run("INFO everything").await?);
        let reads = if commands[1] == script { 40 } else { 20 };
        ensure!(
            info.contains("cmdstat_incr:calls=20,") && info.contains(&format!("cmdstat_get:calls={reads},")),
            "{info}"
        );
        client.run("SET end 1").await?;
        let mut increments = 0;
        loop {
            match next(&mut monitor).await? {
                line if line.contains("\"end\"") => break,
                line => increments += usize::from(line.contains("\"INCR\" \"n\"")),
            }
        }
        assert_eq!(increments, 20);
    }
    Ok(())
}
