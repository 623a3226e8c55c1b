//! Which reads are tracked, and where invalidations stand among the replies.
//!
//! The scripted replica reports no changes, so the tests report them to the port, as apply does.

use super::*;
use crate::pubsub::events::PortListener;
use kvorum_keyspace::Effect;
use kvorum_node::ChangeListener;

const INVALIDATE_K: &str = ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n";
const INVALIDATE_ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";
/// Reads `k` without declaring it.
const SCRIPT: &str = "EVAL \"return redis.call('GET', 'k')\" 0";
/// The ID of the tracking client, and that of another one.
const OWN: u64 = 1;
const OTHER: u64 = 2;

/// A RESP3 client that has enabled tracking on a leader.
struct Tracker {
    replica: Scripted,
    server: Server,
    client: Client,
}

impl Tracker {
    async fn start(options: &str) -> Tracker {
        let replica = Scripted::leading(Mode::Standalone);
        let server = Server::start(Some(&replica)).await;
        let client = server.client().await;
        let mut tracker = Tracker { replica, server, client };
        assert!(tracker.run(&format!("HELLO 3; CLIENT TRACKING ON {options}")).await.ends_with("+OK\r\n"));
        tracker
    }

    /// Sends a pipeline, and returns what has arrived when the server is idle again.
    async fn run(&mut self, commands: &str) -> String {
        self.client.send(&(commands.replace("; ", "\r\n") + "\r\n")).await;
        self.received().await
    }

    async fn received(&mut self) -> String {
        let mut bytes = Vec::new();
        while let Ok(read) = tokio::time::timeout(SILENCE, self.client.0.read_buf(&mut bytes)).await {
            assert!(read.unwrap() > 0, "the connection is closed");
        }
        String::from_utf8(bytes).unwrap()
    }

    /// Reports a change of `k`.
    fn change(&self, event: &'static str, author: u64) {
        PortListener(Arc::clone(&self.server.shared.port)).notify(&[Effect {
            db: 0,
            event,
            key: b"k".to_vec(),
            author,
        }]);
    }

    fn socket_writes(&self) -> u64 {
        self.server.shared.port.stats.writes.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn a_reply_and_its_invalidation_leave_in_one_write() {
    for (options, write, event, reply, invalidation) in [
        ("", "SET k 1", "set", "+OK\r\n", INVALIDATE_K),
        ("BCAST", "SET k 1", "set", "+OK\r\n", INVALIDATE_K),
        ("", "FLUSHALL", "flushdb", "+OK\r\n", INVALIDATE_ALL),
        ("", "MULTI; SET k 1; EXEC", "set", "*1\r\n+OK\r\n", INVALIDATE_K),
    ] {
        for is_pipelined in [false, true] {
            let mut tracker = Tracker::start(options).await;
            tracker.run("GET k").await;
            let first = tracker.replica.expect_later();
            let second = tracker.replica.expect_later();
            tracker.run(write).await;
            if is_pipelined {
                tracker.run("INCR other").await;
            }
            let writes_before = tracker.socket_writes();
            tracker.change(event, OWN);
            assert!(first.send(Step::Run).is_ok());
            assert_eq!(tracker.received().await, [reply, invalidation].concat(), "{write}");
            assert_eq!(tracker.socket_writes(), writes_before + 1, "{write}");
            if is_pipelined {
                assert!(second.send(Step::Run).is_ok());
                assert_eq!(tracker.received().await, [":1\r\n", invalidation].concat(), "{write}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_command_invalidates_before_this_replica_applies_it() {
    for (options, commands, replies, invalidation) in [
        ("", "MSET k 1 unread 1", "+OK\r\n", INVALIDATE_K),
        ("BCAST PREFIX k", "MSET k 1 unread 1", "+OK\r\n", INVALIDATE_K),
        ("", "MULTI; SET k 1; EXEC", "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n", INVALIDATE_K),
        ("", "FLUSHALL", "+OK\r\n", INVALIDATE_ALL),
        ("", "GET k", "_\r\n", ""),
        ("NOLOOP", "SET k 1", "+OK\r\n", ""),
        ("NOLOOP", SCRIPT, "_\r\n", INVALIDATE_ALL),
    ] {
        let mut tracker = Tracker::start(options).await;
        tracker.run("GET k").await;
        tracker.replica.elect(0, 2, 2);
        assert_eq!(tracker.run(commands).await, [replies, invalidation].concat(), "{options}: {commands}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_are_tracked_as_in_redis() {
    for (options, commands, is_tracked) in [
        ("", "script", true),
        ("", "MULTI; script; EXEC", true),
        ("OPTIN", "script", false),
        ("OPTIN", "CLIENT CACHING YES; script", true),
        ("OPTIN", "CLIENT CACHING YES; CLIENT ID; GET k", true),
        ("OPTIN", "CLIENT CACHING YES; CLIENT ID surplus; GET k", true),
        ("OPTIN", "CLIENT CACHING YES; PING; GET k", false),
        ("OPTIN", "CLIENT CACHING YES; MULTI; GET other; GET k; EXEC", true),
        ("OPTOUT", "CLIENT CACHING NO; GET k", false),
        ("OPTOUT", "CLIENT CACHING NO; PING; GET k", true),
        ("OPTOUT", "CLIENT CACHING NO; NOSUCH; GET k", true),
        ("OPTOUT", "CLIENT CACHING NO; GET; GET k", true),
        ("OPTOUT", "CLIENT CACHING NO; CLIENT SETINFO LIB-VER 1; GET k", true),
        ("OPTOUT", "CLIENT CACHING NO; MULTI; DISCARD; GET k", true),
        ("OPTOUT", "CLIENT CACHING NO; CLIENT TRACKING ON; GET k", true),
        ("OPTOUT", "CLIENT CACHING NO; CLIENT TRACKING OFF; CLIENT TRACKING ON OPTOUT; GET k", true),
        ("OPTOUT", "MULTI; GET k; CLIENT CACHING NO; EXEC", true),
        ("OPTOUT", "MULTI; CLIENT CACHING NO; GET other; GET k; EXEC", false),
        ("OPTOUT", "MULTI; CLIENT CACHING NO; EXEC; GET k", true),
        ("BCAST PREFIX other", "CLIENT TRACKING ON BCAST", true),
    ] {
        let mut tracker = Tracker::start(options).await;
        tracker.run(&commands.replace("script", SCRIPT)).await;
        tracker.change("set", OTHER);
        assert_eq!(tracker.received().await, if is_tracked { INVALIDATE_K } else { "" }, "{commands}");
    }
}

/// A long script reads a copy of the state, which lacks the change.
#[tokio::test(start_paused = true)]
async fn a_key_that_changes_before_a_pending_script_reads_it_is_invalidated() {
    let mut tracker = Tracker::start("").await;
    let decide = tracker.replica.expect_later();
    tracker.run(SCRIPT).await;
    tracker.change("set", OTHER);
    assert!(decide.send(Step::Run).is_ok());
    assert_eq!(tracker.received().await, ["_\r\n", INVALIDATE_K].concat());

    tracker.change("set", OTHER);
    assert_eq!(tracker.received().await, INVALIDATE_K);
    assert_eq!(tracker.run(SCRIPT).await, "_\r\n", "an earlier change invalidates nothing");
}

#[tokio::test(start_paused = true)]
async fn noloop_does_not_hide_an_expiration() {
    let mut tracker = Tracker::start("BCAST NOLOOP").await;
    tracker.change("set", OWN);
    assert_eq!(tracker.received().await, "");
    tracker.change("expired", OWN);
    assert_eq!(tracker.received().await, INVALIDATE_K);
}

#[tokio::test(start_paused = true)]
async fn an_invalidation_passes_a_blocked_command_but_no_running_read() {
    let mut tracker = Tracker::start("").await;
    let decide = tracker.replica.expect_later();
    tracker.run("XREAD BLOCK 1 STREAMS k 0").await;
    tracker.change("xadd", OTHER);
    assert_eq!(tracker.received().await, "");
    assert!(decide.send(Step::Run).is_ok());
    assert_eq!(tracker.received().await, ["_\r\n", INVALIDATE_K].concat());

    tracker.replica.wait_for_ever();
    tracker.run("WAIT 2 0").await;
    tracker.change("xadd", OTHER);
    assert_eq!(tracker.received().await, INVALIDATE_K);
}
