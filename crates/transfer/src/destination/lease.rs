//! Fences the writes to a target whose scripts can reach only one slot, and so cannot check the marker.
//!
//! Each write carries a time after which the target rejects it. The marker records that time, and grants no lease to
//! another connection before it has passed. So a delayed write cannot overwrite a newer one.

use super::batch::Request;
use super::marker::{Claim, unique_id};
use crate::error::Result;
use crate::net::connection::Connection;

const ACQUIRE: &str = include_str!("lease.lua");

/// Runs the command in ARGV, unless the time in the last argument has passed.
pub(super) const FENCE: &str = "\
if redis.call('TIME')[1] + 0 > ARGV[#ARGV] + 0 then return {err = 'TRYAGAIN the write lease has expired'} end \
local reply = redis.pcall(unpack(ARGV, 1, #ARGV - 1)) \
if type(reply) == 'table' and reply.err then \
return {err = reply.err .. ' (key ' .. KEYS[1]:sub(1, 80):gsub('[^ -~]', '?') .. ')'} end";

const MIN_SECONDS: u64 = 3;
/// A successor must be able to wait for this time within its retries.
const MAX_SECONDS: u64 = 100;
/// The slowest link for which a lease is long enough.
const BYTES_PER_SECOND: u64 = 128 << 10;
/// Each write to the socket is a system call, so small parts are collected up to this size.
const WRITE_BYTES: usize = 64 << 10;

/// The right of one connection to write the keys of one stream to one shard.
pub(super) struct WriteLease {
    marker: String,
    owner: String,
    field: String,
    holder: String,
}

impl WriteLease {
    /// Waits until no write of an earlier export can arrive.
    pub(super) fn acquire(claim: &Claim, shard: usize, stream: usize) -> Result<WriteLease> {
        let lease = WriteLease {
            marker: claim.scopes[shard].marker.clone(),
            owner: claim.owner.clone(),
            field: format!("lease:{stream}"),
            holder: unique_id(),
        };
        claim.target.leader(shard).run(|connection| lease.extend(connection, 0))?;
        Ok(lease)
    }

    /// Makes the next request wait until the unanswered ones have expired.
    pub(super) fn abandon(&mut self) {
        self.holder = unique_id();
    }

    /// Sends a request. All earlier ones on this connection must have been answered.
    pub(super) fn send(&self, connection: &mut Connection, request: &Request) -> Result<()> {
        let end = self.extend(connection, MAX_SECONDS.min(MIN_SECONDS + request.len() / BYTES_PER_SECOND))?;
        let end = format!("${}\r\n{end}\r\n", end.len());
        let mut buffer = Vec::new();
        for (index, part) in request.parts.iter().enumerate() {
            part.pass(|piece| -> Result<()> {
                buffer.extend_from_slice(piece);
                if buffer.len() >= WRITE_BYTES {
                    connection.client.send_encoded(&std::mem::take(&mut buffer))?;
                }
                Ok(())
            })?;
            if request.fenced_parts.binary_search(&index).is_ok() {
                buffer.extend_from_slice(end.as_bytes());
            }
        }
        Ok(connection.client.send_encoded(&buffer)?)
    }

    /// Returns the last second of the lease on the target's clock.
    fn extend(&self, connection: &mut Connection, seconds: u64) -> Result<String> {
        let WriteLease { marker, owner, field, holder } = self;
        Ok(connection
            .call(&["EVAL", ACQUIRE, "1", marker, owner, field, holder, &seconds.to_string()])?
            .text())
    }
}
