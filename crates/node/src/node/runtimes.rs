//! The threads of a server.

use crate::local::config::NodeConfig;
use kvorum_raft::Threads;
use std::io;
use std::time::Duration;
use tokio::runtime::{Handle, Runtime};

/// An idle thread exits after this time. Until then no other thread can use the allocator pages that it owns.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_millis(250);

/// The threads of a node.
pub(super) struct Runtimes {
    /// One thread each. A shard lives on one of them: its Raft group, its connections to other servers, and its clients' connections.
    /// Administration runs on the first.
    shards: Vec<Runtime>,
    /// Heartbeats run here, because no other work may delay them.
    heartbeats: Runtime,
}

impl Runtimes {
    pub(super) fn start(config: &NodeConfig) -> io::Result<Runtimes> {
        // With one thread each. This kind of runtime starts another one while work gives way to other tasks (`block_in_place`).
        let start = |name: String| {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name(name)
                .thread_keep_alive(IDLE_THREAD_TIMEOUT)
                .enable_all()
                .build()
        };
        let shards = (0..config.threads.max(1)).map(|n| start(format!("kvorum-shard-{n}")));
        Ok(Runtimes {
            shards: shards.collect::<io::Result<_>>()?,
            heartbeats: start("kvorum-beats".to_owned())?,
        })
    }

    pub(super) fn threads(&self) -> Threads {
        Threads {
            heartbeats: Some(self.heartbeats.handle().clone()),
            groups: self.shards.iter().map(|runtime| runtime.handle().clone()).collect(),
        }
    }

    /// The runtime for administration.
    pub(super) fn administration(&self) -> &Handle {
        self.shards[0].handle()
    }

    /// Stops the runtimes without waiting for tasks that still run.
    pub(super) fn shut_down(self) {
        self.heartbeats.shutdown_background();
        self.shards.into_iter().for_each(Runtime::shutdown_background);
    }
}
