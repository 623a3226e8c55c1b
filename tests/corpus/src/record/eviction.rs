//! The workload for eviction.

use super::Run;
use super::client::words;
use anyhow::{Result, ensure};
use kvorum_keyspace::POLICIES;
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::golden::Subject;

const MAX_MEMORY: u64 = 20_000;
const KEYS: i64 = 120;

/// Writes more than `maxmemory` under each policy, while another client watches the first keys.
pub(super) fn policies(run: &mut Run) -> Result<()> {
    let value = "v".repeat(300);
    run.clients.configure("maxmemory", MAX_MEMORY)?;
    for policy in POLICIES {
        let clients = &mut run.clients;
        clients.line("FLUSHALL")?;
        clients.configure("maxmemory-policy", policy)?;
        for n in 0..KEYS {
            let write = ["SET #", "RPUSH #", "HSET # field", "SADD #", "ZADD # 1"][n as usize % 5];
            let write = format!("{} {value}", write.replace('#', &format!("key{n}")));
            if n % 10 == 0 {
                clients.eval("return redis.call(unpack(ARGV))", &format!("0 {write}"))?;
            } else {
                clients.pipeline(&[words(&write), words(&format!("EXPIRE key{n} {}", 100_000 + n))])?;
            }
            // Reads raise LFU counters, which the leader then replicates.
            clients.line(&format!("TOUCH key{}", n / 2))?;
            if n == 5 {
                clients.call("watcher", &words("WATCH key1 key2 key3 key4 key5"))?;
            }
        }
        for line in ["MULTI", "DEL key0", "KEYS *", "EXEC"] {
            clients.call("watcher", &words(line))?;
        }
        let keys = clients.line("DBSIZE")?;
        ensure!(matches!(keys, Reply::Int(keys) if keys < KEYS / 2), "{policy} has kept {keys:?} keys");
        clients.line(&format!("SETRANGE oversized {} x", 2 * MAX_MEMORY))?;
        run.save()?;
    }
    Ok(())
}
