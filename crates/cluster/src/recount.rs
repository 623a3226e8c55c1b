//! Whether data still fits its memory limits when it is counted with [`Feature::AllocatedSizes`].

use crate::{Feature, MAX_MEMORY, ServerId, Shard, ShardId, Topology};

/// The last level that counts nominal sizes.
pub const OLD_LEVEL: u16 = NEW_LEVEL - 1;
/// The first level that counts allocated sizes.
pub const NEW_LEVEL: u16 = Feature::AllocatedSizes.level();

/// Accounted bytes at [`OLD_LEVEL`] and at [`NEW_LEVEL`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Recount {
    /// At the old level.
    pub old: u64,
    /// At the new level.
    pub new: u64,
}

impl Recount {
    /// Asks for the size at both levels.
    pub fn of(bytes_at: impl Fn(u16) -> u64) -> Recount {
        Recount { old: bytes_at(OLD_LEVEL), new: bytes_at(NEW_LEVEL) }
    }
}

/// The limit that the data would exceed most.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum OverLimit {
    #[error(
        "level {NEW_LEVEL} counts the data of shard {shard} as {} bytes instead of {}, and maxmemory is {limit}, so \
         keys would be evicted or writes rejected. Raise maxmemory in the configuration", bytes.new, bytes.old
    )]
    Shard { shard: ShardId, bytes: Recount, limit: u64 },
    #[error(
        "level {NEW_LEVEL} counts the data on server {server} as {} bytes instead of {}, and its server-memory leaves \
         {limit} for data, so keys would be evicted or writes rejected. Give it more memory", bytes.new, bytes.old
    )]
    Server { server: ServerId, bytes: Recount, limit: u64 },
}

/// Checks every server against its data limit at the new level, and every shard against `maxmemory`.
pub fn check(
    topology: &Topology,
    size: impl Fn(&Shard) -> Recount,
    limit: impl Fn(ServerId) -> u64,
) -> Result<(), OverLimit> {
    let servers = topology.servers.keys().map(|&server| {
        let sizes = topology.replicas_on(server).map(|(shard, _)| size(shard));
        let bytes = sizes
            .fold(Recount::default(), |all, it| Recount { old: all.old + it.old, new: all.new + it.new });
        let limit = limit(server);
        (bytes.new.saturating_sub(limit), OverLimit::Server { server, bytes, limit })
    });
    let limit = topology.setting(MAX_MEMORY).unsigned_abs();
    let shards = topology.shards.iter().filter(|_| limit > 0).map(|shard| {
        let bytes = size(shard);
        (bytes.new.saturating_sub(limit.max(bytes.old)), OverLimit::Shard { shard: shard.id, bytes, limit })
    });
    let worst = servers.chain(shards).filter(|(excess, _)| *excess > 0).max_by_key(|(excess, _)| *excess);
    worst.map_or(Ok(()), |(_, error)| Err(error))
}
