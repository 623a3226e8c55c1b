//! A hash of a key's content that is equal on Redis and on Kvorum.
//!
//! It comes from ordinary reads, because managed services have no DEBUG DIGEST, and dumps of equal values differ. A reply is hashed while it
//! arrives. Left out: the deadlines of fields, and the consumers of streams.

use std::hash::{DefaultHasher, Hash, Hasher};

use kvorum_resp::client::{
    BlockingClient, ClientError, DecodeError, ErrorCode, MAX_REPLY_DEPTH, ReplyHeader,
};

use super::module_values;
use crate::error::{Error, Result};
use crate::format::number;
use crate::format::value::kinds::by_type_name;
use crate::net::connection::Connection;

/// For each type: the command that reads a value, and the words behind the key.
pub(super) const READS: [(&str, &str, &[&str]); 6] = [
    ("string", "GET", &[]),
    ("list", "LRANGE", &["0", "-1"]),
    ("set", "SMEMBERS", &[]),
    ("hash", "HGETALL", &[]),
    ("zset", "ZRANGE", &["0", "-1", "WITHSCORES"]),
    ("stream", "XRANGE", &["-", "+"]),
];

/// The header of a HyperLogLog. Its second half caches the estimate, which only Redis does.
const HYPERLOGLOG_HEADER_BYTES: u64 = 16;
const MAX_SCORE_BYTES: u64 = 512;

/// Whether Kvorum has the type with this name.
pub(super) fn knows(kind: &str) -> bool {
    is_of_module(kind) || READS.iter().any(|(name, ..)| *name == kind)
}

/// Whether it is a module type that Kvorum has.
pub(super) fn is_of_module(kind: &str) -> bool {
    kind == super::series::TYPE || by_type_name(kind).is_some()
}

/// The hashes of keys that are expected to have these types. A key with an unknown type is read as a string.
pub(super) fn read(connection: &mut Connection, keys: &[Vec<u8>], kinds: &[String]) -> Result<Vec<u64>> {
    for (key, kind) in keys.iter().zip(kinds) {
        if by_type_name(kind).is_some() {
            connection.client.queue(&[b"DUMP", &key[..]]);
            continue;
        }
        let (_, name, rest) = READS.iter().find(|(name, ..)| name == kind).unwrap_or(&READS[0]);
        let words = [name.as_bytes(), key].into_iter().chain(rest.iter().map(|word| word.as_bytes()));
        connection.client.queue(&words.collect::<Vec<_>>());
    }
    let replies = keys.iter().zip(kinds).map(|(key, kind)| match by_type_name(kind) {
        Some(kind) => module_values::fingerprint(&mut connection.client, key, kind),
        None => of_reply(&mut connection.client, kind),
    });
    replies.collect()
}

/// Adds the position and the number of pending entries of each consumer group, which change without a notification.
pub(super) fn add_groups(
    connection: &mut Connection,
    keys: &[Vec<u8>],
    kinds: &[String],
    fingerprints: &mut [u64],
) -> Result<()> {
    let streams = (0..keys.len()).filter(|index| kinds[*index] == "stream");
    for index in streams.clone() {
        connection.client.queue(&[&b"XINFO"[..], b"GROUPS", &keys[index]]);
    }
    for index in streams {
        let groups = match connection.client.read_reply().map_err(Error::from) {
            // The key is missing or has another type, which its fingerprint shows.
            Err(error) if error.is_permanent_rejection() && error.code() != Some(ErrorCode::NoPerm) => {
                continue;
            }
            groups => groups?,
        };
        let mut hasher = DefaultHasher::new();
        for field in groups.elements().iter().flat_map(|group| group.elements().as_chunks::<2>().0.iter()) {
            if matches!(field[0].bytes(), b"name" | b"pending" | b"last-delivered-id") {
                (field[1].bytes(), field[1].integer::<i64>()).hash(&mut hasher);
            }
        }
        fingerprints[index] ^= hasher.finish();
    }
    Ok(())
}

/// A fingerprint of the fields of a hash that outlast `cutoff_ms`. `None` if the server has no field TTLs, or the key is no hash.
pub(super) fn of_lasting_fields(
    connection: &mut Connection,
    key: &[u8],
    cutoff_ms: i64,
) -> Result<Option<u64>> {
    if connection.call_if_allowed(&[&b"HPEXPIRETIME"[..], key, b"FIELDS", b"1", b""])?.is_none() {
        return Ok(None);
    }
    let mut sum = 0u64;
    let mut cursor = b"0".to_vec();
    loop {
        let scan: [&[u8]; 6] = [b"HSCAN", key, &cursor, b"COUNT", b"256", b"NOVALUES"];
        let Some(page) = connection.call_if_allowed(&scan)? else { return Ok(None) };
        let fields = page.element(1).elements();
        for field in fields {
            connection.client.queue(&[&b"HPEXPIRETIME"[..], key, b"FIELDS", b"1", field.bytes()]);
            connection.client.queue(&[&b"HGET"[..], key, field.bytes()]);
        }
        for field in fields {
            let deadline_ms: Option<i64> = connection.client.read_reply()?.element(0).integer();
            let mut hasher = DefaultHasher::new();
            field.bytes().hash(&mut hasher);
            let value = connection.client.read_header()?;
            add(&mut connection.client, value, 1, &mut hasher)?;
            if deadline_ms.is_some_and(|at| at == -1 || at > cutoff_ms) {
                sum = sum.wrapping_add(hasher.finish());
            }
        }
        cursor = page.element(0).bytes().to_vec();
        if cursor == b"0" || cursor.is_empty() {
            return Ok(Some(sum));
        }
    }
}

fn of_reply(client: &mut BlockingClient, kind: &str) -> Result<u64> {
    let (parts, width) = match (client.read_header()?, kind) {
        (ReplyHeader::Array(parts), "set") => (parts, 1),
        (ReplyHeader::Array(parts), "hash" | "zset") => (parts, 2),
        (header, _) => {
            let mut hasher = DefaultHasher::new();
            return add(client, header, 0, &mut hasher).map(|()| hasher.finish());
        }
    };
    // A sum does not depend on the order of the members.
    let mut sum = parts;
    for _ in 0..parts / width {
        let mut hasher = DefaultHasher::new();
        for index in 0..width {
            match client.read_header()? {
                ReplyHeader::Bulk(len @ ..=MAX_SCORE_BYTES) if kind == "zset" && index == 1 => {
                    hasher.write_u64(score(client, len)?);
                }
                header => add(client, header, 1, &mut hasher)?,
            }
        }
        sum = sum.wrapping_add(hasher.finish());
    }
    Ok(sum)
}

/// Versions of Redis print the same score with different digits.
fn score(client: &mut BlockingClient, len: u64) -> Result<u64> {
    let mut digits = Vec::new();
    client.read_chunks(len, |chunk| digits.extend_from_slice(chunk))?;
    client.read_bulk_end()?;
    // The addition makes both zeros equal.
    Ok((number::<f64>(&digits).unwrap_or(f64::NAN) + 0.0).to_bits())
}

fn add(
    client: &mut BlockingClient,
    header: ReplyHeader,
    depth: usize,
    hasher: &mut DefaultHasher,
) -> Result<()> {
    if depth > MAX_REPLY_DEPTH {
        return Err(ClientError::from(DecodeError::TooDeep).into());
    }
    match header {
        ReplyHeader::Error(error) if error.code() != ErrorCode::WrongType => return Err(error.into()),
        ReplyHeader::Bulk(len) => {
            let mut prefix = Vec::new();
            let prefix_len = if depth == 0 { len.min(HYPERLOGLOG_HEADER_BYTES) } else { 0 };
            client.read_chunks(prefix_len, |chunk| prefix.extend_from_slice(chunk))?;
            if prefix.starts_with(b"HYLL") {
                prefix.truncate(8);
            }
            hasher.write_u64(len);
            hasher.write(&prefix);
            client.read_chunks(len - prefix_len, |chunk| hasher.write(chunk))?;
            client.read_bulk_end()?;
        }
        ReplyHeader::Array(parts) => {
            hasher.write_u64(!parts);
            for _ in 0..parts {
                let part = client.read_header()?;
                add(client, part, depth + 1, hasher)?;
            }
        }
        other => other.hash(hasher),
    }
    Ok(())
}
