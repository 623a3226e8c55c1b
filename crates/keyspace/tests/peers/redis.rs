//! A real redis-server to compare with, and one connection to it.

use crate::support::Reply;
use kvorum_testkit::{client::blocking::Plain, redis::oracle};

/// A redis-server for one test; it stops when this is dropped.
pub(crate) struct Redis {
    connection: Plain,
    _server: oracle::Redis,
}

impl Redis {
    /// Starts it. Panics and says how to install redis-server when it is missing, because these tests must not
    /// be skipped silently.
    pub(crate) fn start() -> Redis {
        Redis::of(oracle::Redis::start(&[]).unwrap())
    }

    /// A Valkey that was given by hand, for commands that Redis 7.0 does not have.
    #[cfg(feature = "newer")]
    pub(crate) fn valkey() -> Redis {
        Redis::of(oracle::Redis::valkey().unwrap())
    }

    /// The same for Redis 8.
    #[cfg(feature = "newer")]
    pub(crate) fn redis_8() -> Redis {
        Redis::of(oracle::Redis::redis_8().unwrap())
    }

    fn of(server: oracle::Redis) -> Redis {
        Redis { connection: server.connect().unwrap(), _server: server }
    }

    pub(crate) fn run(&mut self, args: &[&[u8]]) -> Reply {
        self.connection.call(args).unwrap()
    }
}
