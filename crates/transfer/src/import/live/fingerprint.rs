//! A hash of a key's content that is equal on Redis and on Kvorum.
//!
//! It comes from ordinary reads, because managed services have no DEBUG DIGEST, and dumps of equal values differ. A reply is hashed while it
//! arrives. Left out: the deadlines of fields, and the consumer groups of streams.

use std::hash::{DefaultHasher, Hasher};

use anyhow::{Result, bail, ensure};

use crate::format::number;
use crate::net::connection::{Connection, MAX_DEPTH, Token, broken};
use crate::net::failure::Refusal;

/// For each type: the command that reads a value, and the words behind the key.
const READS: [(&str, &str, &[&str]); 6] = [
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
    READS.iter().any(|(name, ..)| *name == kind)
}

/// The hashes of keys that are expected to have these types. A key with an unknown type is read as a string.
pub(super) fn read(connection: &mut Connection, keys: &[Vec<u8>], kinds: &[String]) -> Result<Vec<u64>> {
    for (key, kind) in keys.iter().zip(kinds) {
        let (_, name, rest) = READS.iter().find(|(name, ..)| name == kind).unwrap_or(&READS[0]);
        let words = [name.as_bytes(), key].into_iter().chain(rest.iter().map(|word| word.as_bytes()));
        connection.queue(&words.collect::<Vec<_>>())?;
    }
    kinds.iter().map(|kind| of_reply(connection, kind)).collect()
}

fn of_reply(connection: &mut Connection, kind: &str) -> Result<u64> {
    let (parts, width) = match (connection.token()?, kind) {
        (Token::Array(parts), "set") => (parts, 1),
        (Token::Array(parts), "hash" | "zset") => (parts, 2),
        (token, _) => {
            let mut hasher = DefaultHasher::new();
            return add(connection, token, 0, &mut hasher).map(|()| hasher.finish());
        }
    };
    // A sum does not depend on the order of the members.
    let mut sum = parts;
    for _ in 0..parts / width {
        let mut hasher = DefaultHasher::new();
        for index in 0..width {
            match connection.token()? {
                Token::String(len @ ..=MAX_SCORE_BYTES) if kind == "zset" && index == 1 => {
                    hasher.write_u64(score(connection, len)?);
                }
                token => add(connection, token, 1, &mut hasher)?,
            }
        }
        sum = sum.wrapping_add(hasher.finish());
    }
    Ok(sum)
}

/// Versions of Redis print the same score with different digits.
fn score(connection: &mut Connection, len: u64) -> Result<u64> {
    let mut digits = Vec::new();
    connection.input.append(len, &mut digits).and_then(|()| connection.input.line_end()).map_err(broken)?;
    // The addition makes both zeros equal.
    Ok((number::<f64>(&digits).unwrap_or(f64::NAN) + 0.0).to_bits())
}

fn add(connection: &mut Connection, token: Token, depth: usize, hasher: &mut DefaultHasher) -> Result<()> {
    ensure!(depth <= MAX_DEPTH, Refusal("a reply is nested too deeply".to_owned()));
    match token {
        Token::Error(text) if !text.starts_with("WRONGTYPE") => bail!(Refusal(text)),
        Token::String(len) => {
            let (input, mut header) = (&mut connection.input, Vec::new());
            let header_len = if depth == 0 { len.min(HYPERLOGLOG_HEADER_BYTES) } else { 0 };
            input.append(header_len, &mut header).map_err(broken)?;
            if header.starts_with(b"HYLL") {
                header.truncate(8);
            }
            hasher.write_u64(len);
            hasher.write(&header);
            let rest = input.pass(len - header_len, |piece| {
                hasher.write(piece);
                Ok(())
            });
            rest.and_then(|()| input.line_end()).map_err(broken)?;
        }
        Token::Array(parts) => {
            hasher.write_u64(!parts);
            for _ in 0..parts {
                let part = connection.token()?;
                add(connection, part, depth + 1, hasher)?;
            }
        }
        _ => hasher.write(connection.line()),
    }
    Ok(())
}
