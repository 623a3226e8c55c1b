//! The workload for exactly-once sessions. Shard 0 of two has the hash tags `b` and `c`, and shard 1 has `a`.

use super::Run;
use super::client::words;
use anyhow::Result;
use kvorum_cluster::SESSION_EXPIRY_MS;
use kvorum_testkit::Proxy;
use kvorum_testkit::golden::Subject;

/// Batches of every kind, in sessions that end by a slot migration, a restart and the death of their proxy.
pub(super) async fn through_a_proxy(run: &mut Run) -> Result<()> {
    let proxy = Proxy::start(&run.cluster, &[]).await?;
    batches(run, &proxy)?;
    block(run, &proxy)?;
    serve(run)?;

    block(run, &proxy)?;
    run.operate(&["move-slots", "--slots", "3000-3999", "--to", "1"])?;
    serve(run)?;
    run.restart().await?;
    batches(run, &proxy)?;

    block(run, &proxy)?;
    drop(proxy);
    // Until the leader has noticed, it would serve the client of the dead proxy.
    run.clients.sleep(500);
    // These entries pin the second in which the closed session is deleted.
    for second in 0..SESSION_EXPIRY_MS / 1000 + 10 {
        run.clients.succeed(&["RPUSH {c}queue kept"])?;
        run.clients.sleep(1000);
        if second == 10 {
            run.save()?;
        }
    }
    Ok(())
}

fn batches(run: &mut Run, proxy: &Proxy) -> Result<()> {
    let clients = &mut run.clients;
    clients.connect("", &proxy.addr())?;
    clients.succeed(&["INCR a", "INCR b", "WATCH c", "MULTI", "INCR c", "GET c", "EXEC"])?;
    clients.pipeline(&["GET c", "INCR c", "LPUSH c wrong", "STRLEN c", "INCR c"].map(words))?;
    clients.eval("redis.call('publish', 'news', 1) return redis.call('incr', KEYS[1])", "1 c")?;
    clients.eval("redis.call('incr', KEYS[1]) return string.rep('x', 20000000)", "1 c")?;
    clients.call("", &[words("SET {c}large"), vec![b"0123456789".repeat(110_000)]].concat())?;
    // The log refers to a value that a script returns.
    clients.eval("redis.call('incr', 'c') return redis.call('getrange', KEYS[1], 0, 9999)", "1 {c}large")?;
    // A batch ends before its replies grow too large. A client that has had large replies would send no such batch.
    clients.connect("", &proxy.addr())?;
    clients.pipeline(&["INCR c", "GET {c}large", "INCR c"].map(words))?;
    clients.succeed(&["DEL {c}large", "BLPOP {c}absent 0.2", "FLUSHALL"])?;
    run.connect()
}

/// Blocks a client of the proxy, and keeps a snapshot with it.
fn block(run: &mut Run, proxy: &Proxy) -> Result<()> {
    run.clients.connect("worker", &proxy.addr())?;
    run.clients.wait("worker", "BLPOP {c}queue 0")?;
    run.save()
}

fn serve(run: &mut Run) -> Result<()> {
    run.clients.succeed(&["RPUSH {c}queue job"])?;
    run.clients.receive("worker").map(drop)
}
