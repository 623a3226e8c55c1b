//! The flags of a command.

/// The permissions and restrictions of a command: Redis's flags, and others that COMMAND does not show.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flags(u128);

/// Number of Redis's flags.
const SHOWN: usize = 20;

/// Redis's flags in its order, then Kvorum's. The position of a name is the bit of its flag.
const NAMES: [&str; 64] = [
    "write",
    "readonly",
    "denyoom",
    "module",
    "admin",
    "pubsub",
    "noscript",
    "blocking",
    "loading",
    "stale",
    "skip_monitor",
    "skip_slowlog",
    "asking",
    "fast",
    "no_auth",
    "no_mandatory_keys",
    "no_async_loading",
    "no_multi",
    "movablekeys",
    "allow_busy",
    "runs_in_multi",
    "begins_transaction",
    "runs_transaction",
    "watches",
    "for_subscribers",
    "subscription",
    "publishes",
    "sharded",
    "shows_role",
    "protected",
    "per_replica",
    "reads_group",
    "payload",
    "timeout_first",
    "timeout_option",
    "calls_function",
    "kills_script",
    "kills_function",
    "runs_script",
    "compiles",
    "ends_watches",
    "subscribes",
    "patterns",
    "sorts",
    "byte_offset",
    "bit_offset",
    "inspects",
    "audited",
    "user_names",
    "user_rules",
    "searches",
    "routed",
    "all_keys",
    "names_script",
    "callable",
    "was_noscript",
    "debugs_scripts",
    "converts_first",
    "terse_keys",
    "flushes_database",
    "walks_keys",
    "split_write",
    "shows_groups",
    "may_read_latest",
];

impl Flags {
    /// No flag.
    pub const NONE: Flags = Flags(0);
    /// May change data.
    pub const WRITE: Flags = Flags::of("write");
    /// Reads data and changes none.
    pub const READONLY: Flags = Flags::of("readonly");
    /// May need more memory; refused when the memory limit is reached.
    pub const DENYOOM: Flags = Flags::of("denyoom");
    /// Redis has it from a module. Such a command is in `@fast` only if it names that category, and never in `@slow`.
    pub const MODULE: Flags = Flags::of("module");
    /// Administration.
    pub const ADMIN: Flags = Flags::of("admin");
    /// Not allowed in scripts.
    pub const NOSCRIPT: Flags = Flags::of("noscript");
    /// Publish and subscribe.
    pub const PUBSUB: Flags = Flags::of("pubsub");
    /// May block its client.
    pub const BLOCKING: Flags = Flags::of("blocking");
    /// Allowed while the data is not available yet.
    pub const LOADING: Flags = Flags::of("loading");
    /// Not shown to MONITOR.
    pub const SKIP_MONITOR: Flags = Flags::of("skip_monitor");
    /// Not in the slow log.
    pub const SKIP_SLOWLOG: Flags = Flags::of("skip_slowlog");
    /// Constant or logarithmic time.
    pub const FAST: Flags = Flags::of("fast");
    /// Not allowed after MULTI.
    pub const NO_MULTI: Flags = Flags::of("no_multi");
    /// Allowed before authentication.
    pub const NO_AUTH: Flags = Flags::of("no_auth");
    /// Allowed while a script keeps the shard busy.
    pub const ALLOW_BUSY: Flags = Flags::of("allow_busy");
    /// Takes keys, but also works without any.
    pub const NO_MANDATORY_KEYS: Flags = Flags::of("no_mandatory_keys");

    /// Runs at once after MULTI, and is not queued.
    pub const RUNS_IN_MULTI: Flags = Flags::of("runs_in_multi");
    /// Begins a transaction.
    pub const BEGINS_TRANSACTION: Flags = Flags::of("begins_transaction");
    /// Runs the queued commands.
    pub const RUNS_TRANSACTION: Flags = Flags::of("runs_transaction");
    /// Makes the next transaction depend on its keys.
    pub const WATCHES: Flags = Flags::of("watches");
    /// Makes the connection forget its watched keys.
    pub const ENDS_WATCHES: Flags = Flags::of("ends_watches");
    /// Allowed for a client that has subscriptions and speaks RESP2.
    pub const FOR_SUBSCRIBERS: Flags = Flags::of("for_subscribers");
    /// Begins or ends subscriptions.
    pub const SUBSCRIPTION: Flags = Flags::of("subscription");
    /// Sends a message to a channel.
    pub const PUBLISHES: Flags = Flags::of("publishes");
    /// Its channel belongs to a slot.
    pub const SHARDED: Flags = Flags::of("sharded");
    /// Tells the client whether the replica leads.
    pub const SHOWS_ROLE: Flags = Flags::of("shows_role");
    /// Needs `enable-debug-command`.
    pub const PROTECTED: Flags = Flags::of("protected");
    /// Its reply differs between replicas, so a script in a log of level 1 may not call it.
    pub const PER_REPLICA: Flags = Flags::of("per_replica");
    /// Reads a stream for a consumer group.
    pub const READS_GROUP: Flags = Flags::of("reads_group");
    /// Has a payload of DUMP.
    pub const PAYLOAD: Flags = Flags::of("payload");
    /// Its time-out is the first argument, not the last.
    pub const TIMEOUT_FIRST: Flags = Flags::of("timeout_first");
    /// Its time-out follows the option BLOCK.
    pub const TIMEOUT_OPTION: Flags = Flags::of("timeout_option");
    /// Calls a function, not a script.
    pub const CALLS_FUNCTION: Flags = Flags::of("calls_function");
    /// Ends running scripts.
    pub const KILLS_SCRIPT: Flags = Flags::of("kills_script");
    /// Ends running functions.
    pub const KILLS_FUNCTION: Flags = Flags::of("kills_function");
    /// Runs a script or a function.
    pub const RUNS_SCRIPT: Flags = Flags::of("runs_script");
    /// Compiles a script or loads libraries.
    pub const COMPILES: Flags = Flags::of("compiles");
    /// Subscribes to the channels that its arguments name.
    pub const SUBSCRIBES: Flags = Flags::of("subscribes");
    /// Its channels are patterns.
    pub const PATTERNS: Flags = Flags::of("patterns");
    /// Has the options BY and GET, which read keys that it does not name.
    pub const SORTS: Flags = Flags::of("sorts");
    /// Writes its third argument into a string, at the byte that the second names.
    pub const BYTE_OFFSET: Flags = Flags::of("byte_offset");
    /// Writes into a string, at the bit that its second argument names.
    pub const BIT_OFFSET: Flags = Flags::of("bit_offset");
    /// Is administrative, but changes nothing beyond its connection, and so is not logged.
    pub const INSPECTS: Flags = Flags::of("inspects");
    /// Is logged as an administrative act, whatever its other flags are.
    pub const AUDITED: Flags = Flags::of("audited");
    /// Its arguments are names of users.
    pub const USER_NAMES: Flags = Flags::of("user_names");
    /// Its arguments are a user's name and rules, which may have passwords.
    pub const USER_RULES: Flags = Flags::of("user_rules");
    /// Finds its keys by their labels, in all shards.
    pub const SEARCHES: Flags = Flags::of("searches");
    /// Is an endpoint's [internal command](super::routed) around a client's command.
    pub const ROUTED: Flags = Flags::of("routed");
    /// Reads or removes the keys of a whole database.
    pub const ALL_KEYS: Flags = Flags::of("all_keys");
    /// May visit every key. It gets a batch of its own, because a read between writes holds the shard's lock.
    pub const WALKS_KEYS: Flags = Flags::of("walks_keys");
    /// Its first argument is the SHA-1 of a script.
    pub const NAMES_SCRIPT: Flags = Flags::of("names_script");
    /// An endpoint may call this server command, or its subcommands, on a leader.
    pub const CALLABLE: Flags = Flags::of("callable");
    /// Not allowed in scripts below feature level 3.
    pub const WAS_NOSCRIPT: Flags = Flags::of("was_noscript");
    /// SCRIPT DEBUG, which the connection answers outside transactions.
    pub const DEBUGS_SCRIPTS: Flags = Flags::of("debugs_scripts");
    /// May change the encoding of its value, and then fail.
    pub const CONVERTS_FIRST: Flags = Flags::of("converts_first");
    /// COMMAND INFO shows only `RO` or `RW` for its keys, as for RedisBloom. ACLs still check all their accesses.
    pub const TERSE_KEYS: Flags = Flags::of("terse_keys");
    /// It empties the selected database.
    pub const FLUSHES_DATABASE: Flags = Flags::of("flushes_database");
    /// An endpoint may split this write among shards. In a prepared round, no limit may then stop one of its parts.
    pub const SPLIT_WRITE: Flags = Flags::of("split_write");
    /// Shows consumer groups, which change while the sequence of their stream stays the same.
    pub const SHOWS_GROUPS: Flags = Flags::of("shows_groups");
    /// With the option LATEST, it also reads the source of its series.
    pub const MAY_READ_LATEST: Flags = Flags::of("may_read_latest");

    /// The flags with these names, separated by blanks. Panics for an unknown name, which in a constant is an error of the compiler.
    pub const fn of(words: &str) -> Flags {
        let (words, mut flags, mut begin) = (words.as_bytes(), 0, 0);
        while begin < words.len() {
            let mut end = begin;
            while end < words.len() && words[end] != b' ' {
                end += 1;
            }
            let mut bit = 0;
            while !is_at(NAMES[bit].as_bytes(), words, begin, end) {
                bit += 1;
                assert!(bit < NAMES.len(), "no such flag");
            }
            flags |= 1 << bit;
            begin = end + 1;
        }
        Flags(flags)
    }

    /// Both sets of flags together.
    pub const fn and(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Whether all of `other` are set.
    pub const fn has(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Names as COMMAND shows them, in Redis's order.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        NAMES
            .into_iter()
            .take(SHOWN)
            .enumerate()
            .filter(move |(bit, _)| self.0 & 1 << bit != 0)
            .map(|(_, name)| name)
    }
}

/// Whether `words[begin..end]` is `name`.
const fn is_at(name: &[u8], words: &[u8], begin: usize, end: usize) -> bool {
    let mut at = 0;
    while at < name.len() && begin + at < end && name[at] == words[begin + at] {
        at += 1;
    }
    at == name.len() && begin + at == end
}
