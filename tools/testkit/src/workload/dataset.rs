//! The keys of capacity tests: sessions and cached entities, all with a TTL.

use anyhow::{Context, Result};
use bytes::Bytes;

use crate::Cluster;
use crate::client::connection::words;
use crate::client::http::{self, Exposition};
use crate::random::Random;

/// Longer than any test, so that keys leave only by eviction.
const TTL_SECONDS: u32 = 200_000;

static FILLER: [u8; 3500] = [b'x'; 3500];

/// A kind of key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dataset {
    /// Hashes as ASP.NET Core stores them: three fields, one of 500 to 3,500 bytes.
    Sessions,
    /// Strings of 200 bytes.
    Entities,
}

impl Dataset {
    /// The average bytes of a key and its value.
    pub fn payload_bytes(self) -> u64 {
        match self {
            Dataset::Sessions => 2050,
            Dataset::Entities => 220,
        }
    }

    /// The commands that create or overwrite key number `n`.
    pub fn store(self, n: u64, random: &mut Random) -> Vec<Vec<Bytes>> {
        let with_value = |line: String, len: u64| {
            let mut command = words(&line);
            command.push(Bytes::from_static(&FILLER[..len as usize]));
            command
        };
        match self {
            Dataset::Sessions => {
                let line = format!("HSET {} absexp -1 sldexp 12000000000 data", key(n));
                vec![with_value(line, 500 + random.below(3001)), renew(n)]
            }
            Dataset::Entities => vec![with_value(format!("SETEX {} {TTL_SECONDS}", key(n)), 200)],
        }
    }
}

/// The name of key number `n`, which has 20 bytes.
pub fn key(n: u64) -> String {
    format!("entity:{n:013}")
}

/// The command that renews the TTL of key number `n`.
pub fn renew(n: u64) -> Vec<Bytes> {
    words(&format!("EXPIRE {} {TTL_SECONDS}", key(n)))
}

/// The bytes of data that server 1 of an empty cluster says it can hold.
///
/// # Errors
/// When it does not answer, or has no limit.
pub async fn data_limit(cluster: &Cluster) -> Result<u64> {
    crate::wait::until("the metrics show the memory limit", async || -> Result<u64> {
        let metrics = Exposition::parse(&http::get(&cluster.http_addr(1), "/metrics").await?.body)?;
        let limit = metrics.try_value("kvorum_memory_limit_bytes", &[("shard", "0")]);
        Ok(limit.filter(|bytes| *bytes > 0.0).context("no limit")? as u64)
    })
    .await
}
