//! The requests with which ASP.NET's session provider locks and saves a session.
//!
//! The keys, commands and replies follow `examples/session-store`, for sessions that are one string.

use bytes::Bytes;

use crate::client::Request;

/// Longer than any test, so that a stranded lock cannot disappear by itself.
const TTL_SECONDS: &str = "86400";

const LOCK: &str = "
    local taken = redis.call('SETNX', KEYS[1], ARGV[1]) == 1
    if taken then redis.call('EXPIRE', KEYS[1], ARGV[2]) end
    local owner = redis.call('GET', KEYS[1])
    local data = ''
    if owner == ARGV[1] then data = redis.call('GET', KEYS[2]) end
    local timeout = redis.call('GET', KEYS[3])
    if timeout then
        redis.call('EXPIRE', KEYS[2], timeout)
        redis.call('EXPIRE', KEYS[3], timeout)
    end
    return {owner, data, timeout or '-1', not taken}";

const SAVE: &str = "
    if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 1 end
    redis.call('SET', KEYS[2], ARGV[3])
    redis.call('EXPIRE', KEYS[2], ARGV[2])
    redis.call('SET', KEYS[3], ARGV[2])
    redis.call('EXPIRE', KEYS[3], ARGV[2])
    redis.call('DEL', KEYS[1])";

/// A session of a web application, by its number.
#[derive(Clone, Copy, Debug)]
pub struct WebSession(pub usize);

impl WebSession {
    /// The key of its lock.
    pub fn lock_key(self) -> String {
        self.key("WriteLock")
    }

    /// The key of its data.
    pub fn data_key(self) -> String {
        self.key("SessionStateItemCollection")
    }

    /// Tries to lock it. The reply has the lock's owner, the data, the timeout, and null if this request
    /// took the lock.
    pub fn lock(self, owner: &str) -> Request {
        self.eval(LOCK, &[owner, TTL_SECONDS])
    }

    /// Stores the data and unlocks it. The reply is null, or 1 if `owner` did not hold the lock.
    pub fn save(self, owner: &str, data: &str) -> Request {
        self.eval(SAVE, &[owner, TTL_SECONDS, data])
    }

    fn key(self, suffix: &str) -> String {
        format!("{{/_{}}}_{suffix}", self.0)
    }

    fn eval(self, script: &str, arguments: &[&str]) -> Request {
        let head = ["EVAL", script, "3", &self.lock_key(), &self.data_key(), &self.key("SessionTimeout")];
        head.iter().chain(arguments).map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    }
}
