//! What a Redis or Valkey server can hold. Nothing here needs CONFIG, which managed services forbid.

use kvorum_keyspace::{ModuleKind, RdbLength};
use kvorum_resp::client::{ErrorCode, Reply};

use super::ExportError;
use crate::error::Result;
use crate::format::input::Input;
use crate::format::rdb::Entry;
use crate::format::value::{ModuleMetadata, RdbVersion, Value, rdb_type};
use crate::net::connection::Connection;
use crate::net::info::Info;

/// Databases above this number are not probed.
const MAX_DATABASES: u32 = 1 << 16;

/// The memory of an empty server, which counts against `maxmemory`, and of the exporter's connections.
pub(crate) const SERVER_BYTES: u64 = 1 << 20;

// What Redis 6 needs in addition to Kvorum's accounted size.
const KEY_BYTES: u64 = 48;
const TTL_BYTES: u64 = 32;
/// For each element of a set, a hash and a sorted set that is not packed, by RDB type.
const ELEMENT_BYTES: [(u8, u64); 3] = [(rdb_type::SET, 32), (rdb_type::HASH, 32), (rdb_type::SORTED_SET, 64)];
/// For each byte of a document's text. RedisJSON needs about three in all.
const JSON_TEXT_BYTES: u64 = 2;

/// Checks that the server can be a target, and returns the version of the dumps that it restores.
pub(crate) fn rdb_version(connection: &mut Connection) -> Result<RdbVersion> {
    if connection.call(&["PING"]).is_err_and(|error| error.code() == Some(ErrorCode::NoAuth)) {
        return Err(ExportError::PasswordRequired.into());
    }
    let info = Info::read(connection, &["server", "replication", "cluster"])?;
    if info.text("kvorum_version").is_some() {
        return Err(ExportError::TargetIsKvorum.into());
    }
    // Following the replica to its master would overwrite a server that the user has not named.
    if info.text("role") == Some("slave") && info.text("cluster_enabled") != Some("1") {
        return Err(ExportError::TargetIsReplica(connection.address.clone()).into());
    }
    let redis = info.text("redis_version").unwrap_or_default();
    let version = version_of(redis, info.text("valkey_version").unwrap_or_default());
    Ok(version.ok_or_else(|| ExportError::TargetVersion(redis.to_owned()))?)
}

/// The reply that lists the server's modules; null if HELLO is forbidden.
pub(crate) fn hello(connection: &mut Connection) -> Result<Reply> {
    Ok(connection.call_if_allowed(&["HELLO", "2"])?.unwrap_or(Reply::Null))
}

/// Valkey reports Redis 7.2 beside its own version.
fn version_of(redis: &str, valkey: &str) -> Option<RdbVersion> {
    let numbers =
        |version: &str| version.split('.').map_while(|part| part.parse().ok()).collect::<Vec<u32>>();
    match (&numbers(redis)[..], &numbers(valkey)[..]) {
        (_, [major, ..]) if *major >= 9 => Some(RdbVersion::Valkey9),
        ([major, minor, ..], _) if (*major, *minor) >= (8, 6) => Some(RdbVersion::Redis8_6),
        ([major, minor, ..], _) if (*major, *minor) >= (7, 4) => Some(RdbVersion::Redis7_4),
        ([7, ..], _) => Some(RdbVersion::Redis7),
        ([6, ..], _) => Some(RdbVersion::Redis6),
        _ => None,
    }
}

/// Fails if the server forbids scripts or RESTORE. Writes nothing, because an empty dump is invalid.
pub(crate) fn check_commands(connection: &mut Connection, key: &str) -> Result<()> {
    connection.call(&["EVAL", "return 1", "0"])?;
    let Err(error) = connection.call(&["RESTORE", key, "0", ""]) else { return Ok(()) };
    match error.code() {
        None | Some(ErrorCode::NoPerm | ErrorCode::UnknownCommand) => Err(error),
        Some(_) => Ok(()),
    }
}

/// Whether a script may be unable to reach all keys of this master, as in a clustered Redis Enterprise.
pub(crate) fn hides_shards(connection: &mut Connection, is_cluster: bool) -> Result<bool> {
    // Redis Cluster also rejects declared keys of two slots, so there the lack of ROLE identifies the proxy.
    let [first, second] = [0, 1].map(|tag| format!("{}{tag}}}", crate::destination::marker::PREFIX));
    let probe: &[&str] = if is_cluster { &["ROLE"] } else { &["EVAL", "return 1", "2", &first, &second] };
    Ok(connection.call_if_allowed(probe)?.is_none())
}

/// Finds the number of databases by bisection with SELECT.
pub(crate) fn count_databases(connection: &mut Connection) -> Result<u32> {
    let mut unknown = 1..MAX_DATABASES;
    while !unknown.is_empty() {
        let db = unknown.start.midpoint(unknown.end);
        match connection.select(db) {
            Ok(()) => unknown.start = db + 1,
            Err(error) if error.is_permanent_rejection() => unknown.end = db,
            Err(error) => return Err(error),
        }
    }
    Ok(unknown.start)
}

/// Estimates how much more memory a key takes in Redis than in Kvorum.
pub(crate) fn extra_bytes(entry: &Entry) -> Result<u64> {
    let mut bytes = KEY_BYTES + entry.deadline_ms.map_or(0, |_| TTL_BYTES);
    let Value::Dump(dump) = &entry.value else { return Ok(bytes) };
    bytes += dump.chunk_bytes()?.saturating_sub(dump.body.len());
    if let Some(ModuleMetadata { kind: ModuleKind::Json, content_bytes }) = dump.module {
        bytes += JSON_TEXT_BYTES * content_bytes;
    }
    if let Some((_, element_bytes)) = ELEMENT_BYTES.iter().find(|(kind, _)| *kind == dump.kind) {
        let mut input = Input::with_len(dump.body.reader()?, dump.body.len());
        if let Some(RdbLength::Plain(elements)) = RdbLength::read(|| input.byte())? {
            bytes += elements * element_bytes;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_version_selects_the_rdb_version() {
        for (redis, valkey, expected) in [
            ("", "", None),
            ("5.0.14", "", None),
            ("6.0.14", "", Some(9)),
            ("7.2.4", "8.1.0", Some(10)),
            ("7.2.4", "9.1.0", Some(80)),
            ("7.4.0", "", Some(12)),
            ("8.4.0", "", Some(12)),
            ("10.0.0", "", Some(13)),
        ] {
            assert_eq!(version_of(redis, valkey).map(|version| version as u16), expected, "{redis} {valkey}");
        }
    }
}
