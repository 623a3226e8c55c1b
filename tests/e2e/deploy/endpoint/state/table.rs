//! The kinds of connection state, and how to observe each. A new feature adds a row here, and one to
//! `docs/internals/connection-state.md`.
//!
//! Replies are written as their strings and numbers, separated by spaces. A null is `_`, and an error begins with
//! `-`. In a pattern, `*` is any text, and ` | ` separates alternatives. Commands and patterns have placeholders:
//!
//! | Placeholder | Value |
//! |---|---|
//! | `$NAME` | a name that nothing else uses |
//! | `$KEY` | a key or channel with that name, in a slot that the disruption affects |
//! | `$ID` | the client ID of the connection |
//! | `$SCRIPT`, `$SHA` | a new script that returns `$NAME`, and its digest |
//! | `$N` | the number of the current or last repetition of `during` |

use Step::*;

/// One kind of state.
pub(super) struct Row {
    /// Its name in the manual.
    pub(super) state: &'static str,
    pub(super) modes: Modes,
    /// Creates the state.
    pub(super) before: &'static [Step],
    /// Repeated from before the disruption until the cluster has healed.
    pub(super) during: &'static [Step],
    /// Shows that the state is still there.
    pub(super) after: &'static [Step],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Modes {
    Both,
    Cluster,
    Standalone,
}

#[derive(Debug)]
pub(super) enum Step {
    /// The connection sends a command, and gets this reply. Invalidations before it are skipped.
    Call(&'static str, &'static str),
    /// It switches to RESP3.
    Hello3,
    /// It only sends a command.
    Send(&'static str),
    /// It receives these replies or messages, in any order. Null invalidations are skipped.
    Receive(&'static [&'static str]),
    /// It receives the first reply if the slot has migrated, and otherwise the second.
    IfMigrated(&'static str, &'static str),
    /// A second connection sends a command, and gets this reply, which is no error.
    Other(&'static str, &'static str),
    /// It repeats a command until it gets this reply.
    OtherUntil(&'static str, &'static str),
    /// It repeats a command until the first connection receives this message among others.
    OtherUntilReceived(&'static str, &'static str),
}

const ROW: Row = Row { state: "", modes: Modes::Both, before: &[], during: &[], after: &[] };

/// No message is left over, or arrives twice.
const NO_MORE_MESSAGES: Step = Call("PING end", "pong end");

pub(super) const ROWS: &[Row] = &[
    Row {
        state: "Unanswered commands",
        during: &[Send("INCR $KEY"), Send("GET $KEY"), Receive(&["$N"]), Receive(&["$N"])],
        ..ROW
    },
    Row {
        state: "Database",
        before: &[Call("SELECT 3", "OK"), Call("SET $KEY three", "OK")],
        during: &[Call("GET $KEY", "three"), Other("GET $KEY", "_")],
        ..ROW
    },
    Row {
        state: "Rejected SELECT",
        modes: Modes::Cluster,
        before: &[Call("SELECT 16", "-ERR*")],
        after: &[Call("FLUSHDB", "-*SELECT*")],
        ..ROW
    },
    Row {
        state: "User",
        before: &[Other("ACL SETUSER $NAME on >secret ~$KEY +@all", "OK"), Call("AUTH $NAME secret", "OK")],
        during: &[Call("INCR $KEY", "$N")],
        after: &[Call("ACL WHOAMI", "$NAME"), Call("GET $KEY:other", "-NOPERM*")],
        ..ROW
    },
    Row {
        state: "Protocol",
        before: &[Hello3, Call("HSET $KEY field value", "1")],
        after: &[Call("HGETALL $KEY", r#"{"field": "value"}"#)],
        ..ROW
    },
    Row {
        state: "ID, name, library and flags",
        before: &[
            Call("CLIENT SETNAME $NAME", "OK"),
            Call("CLIENT SETINFO LIB-NAME library", "OK"),
            Call("CLIENT NO-EVICT ON", "OK"),
            Call("CLIENT NO-TOUCH ON", "OK"),
        ],
        after: &[
            Call("CLIENT ID", "$ID"),
            OtherUntil("CLIENT LIST ID $ID", "id=$ID * name=$NAME * flags=eT * lib-name=library *"),
        ],
        ..ROW
    },
    Row {
        state: "Reply mode",
        before: &[Send("CLIENT REPLY OFF")],
        during: &[Send("INCR $KEY")],
        after: &[Call("CLIENT REPLY ON", "OK"), Call("GET $KEY", "$N")],
        ..ROW
    },
    Row {
        state: "Queued transaction",
        before: &[Call("MULTI", "OK"), Call("INCR $KEY", "QUEUED")],
        after: &[Call("INCR $KEY", "QUEUED"), Call("EXEC", "1 2")],
        ..ROW
    },
    Row {
        state: "Watch of an unchanged key",
        before: &[Call("SET $KEY 1", "OK"), Call("WATCH $KEY", "OK")],
        after: &[Call("MULTI", "OK"), Call("INCR $KEY", "QUEUED"), Send("EXEC"), IfMigrated("_ | 2", "2")],
        ..ROW
    },
    Row {
        state: "Watch of a changed key",
        before: &[Call("WATCH $KEY", "OK"), Other("SET $KEY 1", "OK")],
        after: &[Call("MULTI", "OK"), Call("INCR $KEY", "QUEUED"), Call("EXEC", "_"), Call("GET $KEY", "1")],
        ..ROW
    },
    Row {
        state: "Blocked command",
        before: &[Send("BLPOP $KEY 0"), OtherUntil("CLIENT LIST ID $ID", "* flags=b *")],
        after: &[Other("RPUSH $KEY a b", "2"), Receive(&["$KEY a"]), Call("LRANGE $KEY 0 -1", "b")],
        ..ROW
    },
    Row {
        state: "Writes that WAIT counts",
        before: &[Call("SET $KEY 1", "OK")],
        after: &[Call("WAIT 2 0", "2")],
        ..ROW
    },
    Row {
        state: "Script from SCRIPT LOAD",
        before: &[Call("SCRIPT LOAD $SCRIPT", "$SHA")],
        during: &[Call("EVALSHA $SHA 1 $KEY", "$NAME")],
        ..ROW
    },
    Row {
        state: "Script from EVAL",
        before: &[Call("EVAL $SCRIPT 1 $KEY", "$NAME")],
        after: &[Call("MULTI", "OK"), Call("EVALSHA $SHA 1 $KEY", "QUEUED"), Call("EXEC", "$NAME")],
        ..ROW
    },
    Row {
        state: "Channel subscription",
        before: &[Call("SUBSCRIBE $KEY", "subscribe $KEY 1")],
        during: &[Other("PUBLISH $KEY $N", "*"), Receive(&["message $KEY $N"])],
        after: &[Other("PUBLISH $KEY last", "1"), Receive(&["message $KEY last"]), NO_MORE_MESSAGES],
        ..ROW
    },
    Row {
        state: "Pattern subscription",
        before: &[Call("PSUBSCRIBE $KEY:?", "psubscribe $KEY:? 1")],
        during: &[Other("PUBLISH $KEY:a $N", "*"), Receive(&["pmessage $KEY:? $KEY:a $N"])],
        after: &[NO_MORE_MESSAGES],
        ..ROW
    },
    Row {
        state: "Sharded subscription",
        before: &[Call("SSUBSCRIBE $KEY", "ssubscribe $KEY 1")],
        during: &[Other("SPUBLISH $KEY $N", "*"), Receive(&["smessage $KEY $N"])],
        after: &[Other("PUBSUB SHARDNUMSUB $KEY", "$KEY 1"), NO_MORE_MESSAGES],
        ..ROW
    },
    Row {
        state: "Subscriber count",
        before: &[Call("SUBSCRIBE $KEY", "subscribe $KEY 1")],
        during: &[Other("PUBSUB NUMSUB $KEY", "$KEY 1")],
        after: &[Call("UNSUBSCRIBE", "unsubscribe $KEY 0"), OtherUntil("PUBSUB NUMSUB $KEY", "$KEY 0")],
        ..ROW
    },
    Row {
        state: "Messages of scripts",
        before: &[Call("SUBSCRIBE $KEY", "subscribe $KEY 1")],
        during: &[
            Other("EVAL redis.call('publish',KEYS[1],redis.call('incr',KEYS[1])) 1 $KEY", "_"),
            Receive(&["message $KEY $N"]),
        ],
        after: &[NO_MORE_MESSAGES],
        ..ROW
    },
    Row {
        state: "Keyspace notifications",
        before: &[Call("SUBSCRIBE __keyspace@0__:$KEY", "subscribe * 1")],
        during: &[
            Other("SET $KEY 1 PX 30", "OK"),
            Receive(&["message * set"]),
            Receive(&["message * expired"]),
        ],
        after: &[NO_MORE_MESSAGES],
        ..ROW
    },
    Row {
        state: "Tracked keys",
        before: &[Hello3, Call("CLIENT TRACKING ON", "OK"), Call("MGET $KEY:a $KEY:b", "_ _")],
        after: &[
            Other("SET $KEY:a 1", "OK"),
            Other("SET $KEY:b 1", "OK"),
            Receive(&["invalidate $KEY:a", "invalidate $KEY:b"]),
            Call("GET $KEY:c", "_"),
            Other("SET $KEY:c 1", "OK"),
            Receive(&["invalidate $KEY:c"]),
        ],
        ..ROW
    },
    Row {
        state: "Tracked prefixes",
        before: &[Hello3, Call("CLIENT TRACKING ON BCAST PREFIX $KEY", "OK")],
        after: &[
            Call("GET $KEY", "_"),
            Other("SET $KEY 1", "OK"),
            Receive(&["invalidate $KEY | invalidate _"]),
        ],
        ..ROW
    },
    Row {
        state: "Redirected invalidations",
        before: &[
            Call("SUBSCRIBE __redis__:invalidate", "subscribe * 1"),
            Other("CLIENT TRACKING ON REDIRECT $ID", "OK"),
            Other("GET $KEY", "_"),
        ],
        after: &[Other("SET $KEY 1", "OK"), Receive(&["message __redis__:invalidate $KEY"])],
        ..ROW
    },
    Row {
        state: "MONITOR",
        before: &[Call("MONITOR", "OK")],
        after: &[OtherUntilReceived("SET $KEY 1", r#"* "SET" "$KEY" "1""#)],
        ..ROW
    },
];
