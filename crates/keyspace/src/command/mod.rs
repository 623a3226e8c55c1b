//! The command table. A row describes a command and names the function that runs it. The rows of a group are in the file of that group:
//! a new command needs a row and a function there, and a script for its tests.
//!
//! This crate has the commands on data. The server crate adds those about connections, servers and the cluster, and makes one
//! [`Table`] of both.

pub(crate) mod across;
mod bitmap;
pub mod blocking;
mod details;
mod expiry;
mod flags;
pub(crate) mod generic;
mod hash;
pub mod help;
mod hyperloglog;
pub mod introspect;
mod json;
mod key_spec;
mod list;
mod listing;
pub mod message;
pub mod modules;
mod number;
mod options;
mod partial_sort;
pub mod precaution;
mod probabilistic;
mod random;
mod replay;
pub mod routed;
mod script;
pub mod series;
mod server;
mod set;
pub(crate) mod sorted_set;
pub(crate) mod stream;
mod string;
mod table;
pub mod transaction;
pub mod usage;
pub(crate) mod value_transfer;
pub mod work;

use crate::{Args, BASE_LEVEL, Error, Feature, Outcome, Reader, Sink, Writer};
pub use across::{Across, KeySlots, Merge};
pub use flags::Flags;
pub use key_spec::{Begin, Find, KeySpec, key, keys};
use key_spec::{counted, unknown};
pub use number::integer;
pub(crate) use script::remote;
pub use script::{RunningFunction, declares_no_writes, function_stats, sources};
pub use server::{debug, memory};
use std::{any::Any, fmt, sync::LazyLock};
pub use table::Table;

use std::ops::Range;
use work::Work;

/// The databases that a command uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DatabaseUse {
    /// None of them.
    None,
    /// Its reply depends on which one is selected, but not on the keys there.
    Described,
    /// The keys of the selected one.
    Selected,
    /// It shows or changes the keys or the requests of every database.
    All,
}

/// One row of the command table: a command, or a subcommand inside its container.
#[derive(Debug)]
pub struct Command {
    /// Name in lower case, as COMMAND shows it (`set`, `client|id` for a subcommand).
    pub name: &'static str,
    /// Number of arguments, the name included; negative means at least that many.
    pub arity: i8,
    /// The function that runs it.
    pub run: Run,
    /// Permissions and restrictions of the command.
    pub flags: Flags,
    /// Where its keys are.
    pub keys: &'static [KeySpec],
    /// The accesses to its keys, for a command whose accesses depend on its options; in the words of [`KeySpec::access`].
    pub access_with: Option<fn(Args<'_>) -> &'static str>,
    /// Finds a key that is the value of an option: its index, and its access in the words of [`KeySpec::access`].
    pub key_in_options: Option<FindKey>,
    /// Finds the keys where the specifications only describe them. All have the accesses of the first one.
    pub keys_by: Option<fn(Args<'_>) -> Range<usize>>,
    /// For a write: the row of the command that does the same when these arguments change nothing.
    pub reads_as: Option<fn(Args<'_>) -> Option<&'static Command>>,
    /// For a write that runs scripts: the function that runs it as a read, and [halts](crate::Halt::Writes) at its first write.
    pub attempt: Option<ReadFn>,
    /// Whether an argument is a password, or the user name next to one. MONITOR and the slow log hide those.
    pub secret: Option<fn(Args<'_>, usize) -> bool>,
    /// The arguments after the name, in the notation of [`usage`].
    pub usage: &'static str,
    /// Group of COMMAND DOCS (`string`, `generic`, `connection`, …).
    pub group: &'static str,
    /// First version of Redis (or Valkey, from 9.0 on) that had it.
    pub since: &'static str,
    /// Its effect, in a few words.
    pub summary: &'static str,
    /// ACL categories beside those that follow from the flags, separated by blanks; empty for the category of the group.
    pub categories: &'static str,
    /// Hints to clients and proxies (`request_policy:all_shards`, …), separated by blanks.
    pub tips: &'static str,
    /// The version that deprecated it, and its replacement.
    pub deprecated: Option<(&'static str, &'static str)>,
    /// Whether it is a command for other servers and for tests, not for users.
    pub internal: bool,
    /// The quantity that its time grows with.
    pub work: Work,
    /// Whether the arguments are the commands of a [`transaction`].
    pub transaction: bool,
    /// The part of [`refusal_in_cluster`](Self::refusal_in_cluster) for database 0.
    pub refused_in_cluster: Option<fn(Args<'_>) -> Option<Error>>,
    /// Names the command if it reaches a database other than the given one. Needs `refused_in_cluster`.
    pub leaves_database: fn(Args<'_>, u16) -> Option<&'static str>,
    /// The indexes of the arguments that name a database.
    pub database_arguments: fn(Args<'_>) -> std::ops::Range<usize>,
    /// See [`Command::database_use`].
    pub declared_databases: Option<DatabaseUse>,
    /// How it runs when its keys are in several slots.
    pub across: Across,
    /// The feature level that brought it. A shard of a lower level does not know it, and neither do its scripts.
    pub level: u16,
    /// Rows of the subcommands.
    pub subcommands: &'static [Command],
    /// Whether COMMAND hides the subcommands, as for DEBUG. An unknown subcommand and a wrong number of arguments
    /// then get the same error.
    pub opaque: bool,
}

/// The function of a read.
pub type ReadFn = fn(&Reader<'_>, Args<'_>, &mut dyn Sink) -> Outcome;

/// The function of a write.
pub type WriteFn = fn(&mut Writer<'_>, Args<'_>, &mut dyn Sink) -> Outcome;

/// Finds a key among the options of a command: its index, and its access.
pub type FindKey = fn(Args<'_>) -> Option<(usize, &'static str)>;

/// All ACL categories in Redis's order, without their `@`.
pub const ACL_CATEGORIES: [&str; 28] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    series::MODULE,
    modules::JSON.group,
    modules::BLOOM.group,
    modules::CUCKOO.group,
    modules::COUNT_MIN.group,
    modules::TOP_K.group,
    modules::T_DIGEST.group,
];

/// The function that runs a command.
#[derive(Clone, Copy)]
pub enum Run {
    /// Reads the keyspace; on the leader it needs no log entry.
    Read(ReadFn),
    /// May change the keyspace; goes through the log.
    Write(WriteFn),
    /// Needs a connection, a server or the cluster. The crate that defines the row knows the type of this value.
    Server(&'static (dyn Any + Send + Sync)),
    /// Only its subcommands run.
    Container,
}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Run::Read(_) => "Read",
            Run::Write(_) => "Write",
            Run::Server(_) => "Server",
            Run::Container => "Container",
        })
    }
}

/// The commands on data.
static DATA: LazyLock<Table> = LazyLock::new(|| {
    let groups = [
        string::COMMANDS,
        bitmap::COMMANDS,
        hash::COMMANDS,
        list::COMMANDS,
        set::COMMANDS,
        sorted_set::COMMANDS,
        sorted_set::geo::COMMANDS,
        stream::COMMANDS,
        series::COMMANDS,
        json::COMMANDS,
        probabilistic::bloom::COMMANDS,
        probabilistic::cuckoo::COMMANDS,
        probabilistic::count_min::COMMANDS,
        probabilistic::top_k::COMMANDS,
        probabilistic::t_digest::COMMANDS,
        hyperloglog::COMMANDS,
        generic::COMMANDS,
        server::COMMANDS,
        script::COMMANDS,
        transaction::COMMANDS,
    ];
    Table::new(groups.into_iter().flatten())
});

/// The table of all commands on data.
pub fn data() -> &'static Table {
    &DATA
}

/// The top-level command on data with this name, in upper or lower case, or one that only a log has; `None` when there is none.
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    DATA.lookup(name)
        .or_else(|| transaction::row(name))
        .or_else(|| blocking::row(name))
        .or_else(|| script::records::row(name))
        .or_else(|| series::row(name))
        .or_else(|| routed::row(name))
        .or_else(|| value_transfer::row(name))
}

/// The top-level command on data with this name, if a shard of this feature level knows it.
fn lookup_at(level: u16, name: &[u8]) -> Option<&'static Command> {
    DATA.lookup(name).filter(|command| command.level <= level)
}

/// A row for a command that reads the keyspace.
const fn read(name: &'static str, arity: i8, run: ReadFn) -> Command {
    Command::new(name, arity, Run::Read(run)).flags("readonly")
}

/// A row for a command that may change the keyspace.
const fn write(name: &'static str, arity: i8, run: WriteFn) -> Command {
    Command::new(name, arity, Run::Write(run)).flags("write")
}

/// Builds a row.
impl Command {
    /// A command without flags, keys and arguments.
    pub const fn new(name: &'static str, arity: i8, run: Run) -> Command {
        Command {
            name,
            arity,
            run,
            flags: Flags::NONE,
            keys: &[],
            access_with: None,
            key_in_options: None,
            keys_by: None,
            reads_as: None,
            attempt: None,
            secret: None,
            usage: "",
            group: "",
            since: "",
            summary: "",
            categories: "",
            tips: "",
            deprecated: None,
            internal: false,
            work: Work::Values,
            transaction: false,
            refused_in_cluster: None,
            leaves_database: |_, _| None,
            database_arguments: |_| 0..0,
            declared_databases: None,
            across: Across::OneKey,
            level: BASE_LEVEL,
            subcommands: &[],
            opaque: false,
        }
    }

    /// Adds flags, in the words of COMMAND, separated by blanks. An unknown word does not compile.
    pub const fn flags(mut self, words: &str) -> Command {
        self.flags = self.flags.and(Flags::of(words));
        if self.flags.has(Flags::FAST) && matches!(self.work, Work::Values) {
            self.work = Work::Constant;
        }
        self
    }

    /// Sets [`Command::keys`].
    pub const fn keys(mut self, keys: &'static [KeySpec]) -> Command {
        self.keys = keys;
        self
    }

    /// Sets [`Command::access_with`].
    pub const fn access_with(mut self, access: fn(Args<'_>) -> &'static str) -> Command {
        self.access_with = Some(access);
        self
    }

    /// Sets [`Command::key_in_options`].
    const fn key_in_options(mut self, find: FindKey) -> Command {
        self.key_in_options = Some(find);
        self
    }

    /// Sets [`Command::keys_by`].
    pub const fn keys_by(mut self, find: fn(Args<'_>) -> Range<usize>) -> Command {
        self.keys_by = Some(find);
        self
    }

    /// Sets [`Command::reads_as`].
    const fn reads_as(mut self, row: fn(Args<'_>) -> Option<&'static Command>) -> Command {
        self.reads_as = Some(row);
        self
    }

    /// Sets [`Command::attempt`].
    const fn attempt(mut self, attempt: ReadFn) -> Command {
        self.attempt = Some(attempt);
        self
    }

    /// Sets [`Command::level`].
    const fn requires(mut self, feature: Feature) -> Command {
        self.level = feature.level();
        self
    }

    /// Sets [`Command::secret`].
    pub const fn secret(mut self, is_secret: fn(Args<'_>, usize) -> bool) -> Command {
        self.secret = Some(is_secret);
        self
    }

    /// Sets [`Command::usage`].
    pub const fn usage(mut self, usage: &'static str) -> Command {
        self.usage = usage;
        self
    }

    /// Sets [`Command::group`], [`Command::since`] and [`Command::summary`].
    pub const fn about(mut self, group: &'static str, since: &'static str, summary: &'static str) -> Command {
        self.group = group;
        self.since = since;
        self.summary = summary;
        self
    }

    /// Sets [`Command::categories`].
    pub const fn categories(mut self, categories: &'static str) -> Command {
        self.categories = categories;
        self
    }

    /// Sets [`Command::tips`].
    pub const fn tips(mut self, tips: &'static str) -> Command {
        self.tips = tips;
        self
    }

    /// Sets [`Command::deprecated`].
    pub const fn deprecated(mut self, since: &'static str, replaced_by: &'static str) -> Command {
        self.deprecated = Some((since, replaced_by));
        self
    }

    /// Sets [`Command::internal`].
    pub const fn internal(mut self) -> Command {
        self.internal = true;
        self
    }

    /// Sets [`Command::work`].
    const fn work(mut self, work: Work) -> Command {
        self.work = work;
        self
    }

    /// Sets [`Command::transaction`].
    const fn transaction(mut self) -> Command {
        self.transaction = true;
        self.work(Work::Other(transaction::work))
    }

    /// Sets [`Command::refused_in_cluster`].
    const fn refused_in_cluster(mut self, check: fn(Args<'_>) -> Option<Error>) -> Command {
        self.refused_in_cluster = Some(check);
        self
    }

    /// Sets [`Command::leaves_database`].
    const fn leaves_database(mut self, check: fn(Args<'_>, u16) -> Option<&'static str>) -> Command {
        self.leaves_database = check;
        self
    }

    /// Sets [`Command::database_arguments`]. `find` may rely on the command's arity.
    #[must_use]
    pub const fn database_arguments(mut self, find: fn(Args<'_>) -> std::ops::Range<usize>) -> Command {
        self.database_arguments = find;
        self
    }

    /// Sets [`Command::database_use`].
    #[must_use]
    pub const fn using_databases(mut self, databases: DatabaseUse) -> Command {
        self.declared_databases = Some(databases);
        self
    }

    /// Sets [`Command::across`].
    const fn across(mut self, across: Across) -> Command {
        self.across = across;
        self
    }

    /// Sets [`Command::subcommands`].
    pub const fn subcommands(mut self, subcommands: &'static [Command]) -> Command {
        self.subcommands = subcommands;
        self
    }

    /// Sets [`Command::opaque`].
    pub const fn opaque(mut self) -> Command {
        self.opaque = true;
        self
    }
}

impl Command {
    /// The row for these arguments: that of the subcommand when this command is a container and the arguments name
    /// one, that of `reads_as`, otherwise its own. Fails with Redis's error when the container has no such subcommand.
    pub fn resolve(&'static self, args: Args<'_>) -> Result<&'static Command, Error> {
        if !self.opaque && self.subcommands.is_empty() && self.reads_as.is_none() {
            return Ok(self);
        }
        match args.get(1) {
            Some(sub) if self.opaque => self
                .subcommand(sub)
                .filter(|row| row.check_arity(args).is_ok())
                .ok_or_else(|| Error::unknown_subcommand_or_arity(self.name, sub)),
            Some(sub) if !self.subcommands.is_empty() => {
                self.subcommand(sub).ok_or_else(|| Error::unknown_subcommand(self.name, sub))
            }
            // A wrong number of arguments is an error of the command that the client named.
            _ if self.check_arity(args).is_err() => Ok(self),
            _ => Ok(self.reads_as.and_then(|row| row(args)).unwrap_or(self)),
        }
    }

    /// The subcommand with this name, in upper or lower case.
    pub fn subcommand(&self, name: &[u8]) -> Option<&'static Command> {
        self.subcommands.iter().find(|row| row.subname().as_bytes().eq_ignore_ascii_case(name))
    }

    /// The subcommands that COMMAND shows.
    pub fn shown_subcommands(&self) -> &'static [Command] {
        if self.opaque { &[] } else { self.subcommands }
    }

    /// The name without that of the container: `id` for `client|id`.
    pub fn subname(&self) -> &'static str {
        self.name.rsplit('|').next().unwrap_or(self.name)
    }

    /// The name of the container: `client` for `client|id`. Other commands are their own containers.
    pub fn container(&self) -> &'static str {
        self.name.split('|').next().unwrap_or(self.name)
    }

    /// Checks the number of arguments; the error is Redis's.
    pub fn check_arity(&self, args: Args<'_>) -> Result<(), Error> {
        let least = usize::from(self.arity.unsigned_abs());
        let fits = if self.arity < 0 { args.len() >= least } else { args.len() == least };
        if fits { Ok(()) } else { Err(Error::wrong_arity(self.name)) }
    }

    /// Calls `f` with each key, in the order of the arguments. Skips missing arguments.
    pub fn for_each_key(&self, args: Args<'_>, f: &mut dyn FnMut(&[u8])) {
        if self.transaction {
            return transaction::for_each_command(args, &mut |command, args| command.for_each_key(args, f));
        }
        if let Some(find) = self.keys_by {
            return args[find(args)].iter().for_each(|key| f(key));
        }
        for spec in self.keys {
            match spec.only() {
                Some(index) => args.get(index).into_iter().for_each(|key| f(key)),
                None => spec.find(args).for_each(|index| f(args[index])),
            }
        }
        if let Some((index, _)) = self.key_in_options.and_then(|find| find(args)) {
            f(args[index]);
        }
    }

    /// The keys among the arguments, by index, each with the accesses that [`KeySpec::access`] names.
    pub fn accesses<'a>(&'a self, args: Args<'a>) -> impl Iterator<Item = (usize, &'static str)> + 'a {
        let specs = self.keys.iter().filter(|_| self.keys_by.is_none());
        let keys = specs.flat_map(move |spec| spec.find(args).map(|index| (index, spec.access)));
        let keys = keys
            .chain(self.keys_by.map_or(0..0, |find| find(args)).map(|index| (index, self.keys[0].access)));
        let keys = keys.chain(self.key_in_options.and_then(|find| find(args)));
        keys.map(move |(index, access)| (index, self.access_with.map_or(access, |access| access(args))))
    }

    /// Whether the arguments that select its slot are not keys, but channels or a cursor.
    pub fn routes_without_keys(&self) -> bool {
        self.keys.first().is_some_and(|spec| spec.access == "not_key")
    }

    /// Whether a client may keep its reply until one of its keys changes.
    pub fn shows_keys(&self) -> bool {
        self.flags.has(Flags::READONLY) && !self.routes_without_keys() || self.is_scripting()
    }

    /// Whether the command goes through the log.
    pub fn is_write(&self) -> bool {
        matches!(self.run, Run::Write(_))
    }

    /// Whether a write changes nothing, and always gives the same reply, when none of its keys exists.
    pub fn needs_keys(&self) -> bool {
        let may_create = self.flags.has(Flags::DENYOOM) || self.flags.has(Flags::BLOCKING);
        let does_more = self.transaction || self.refused_in_cluster.is_some() || self.is_scripting();
        self.is_write() && !may_create && !self.keys.is_empty() && !does_more
    }

    /// Why cluster mode rejects the command in database `db`, although all its keys are on this shard. `databases` is
    /// the number that the client sees.
    #[inline]
    pub fn refusal_in_cluster(&self, args: Args<'_>, db: u16, databases: u16) -> Option<Error> {
        let check = self.refused_in_cluster?;
        let leaving = (self.leaves_database)(args, db).filter(|_| databases > 1);
        leaving.map(crate::other_database).or_else(|| check(args).filter(|_| db == 0))
    }

    /// The databases that it uses beside those in its [arguments](Self::database_arguments). Unless its row says
    /// otherwise, a command on data uses the selected one. Scripts and libraries belong to none, but a script runs in one.
    pub fn database_use(&self) -> DatabaseUse {
        let uses_data = if self.is_scripting() {
            self.flags.has(Flags::RUNS_SCRIPT)
        } else {
            self.is_read() || self.is_write()
        };
        self.declared_databases.unwrap_or(if uses_data { DatabaseUse::Selected } else { DatabaseUse::None })
    }

    /// Whether it is FLUSHALL.
    pub fn flushes_all_databases(&self) -> bool {
        self.is_write() && self.flags.has(Flags::ALL_KEYS) && !self.flags.has(Flags::FLUSHES_DATABASE)
    }

    /// Whether it is SCRIPT KILL or FUNCTION KILL.
    pub fn kills_scripts(&self) -> bool {
        self.flags.has(Flags::KILLS_SCRIPT) || self.flags.has(Flags::KILLS_FUNCTION)
    }

    /// Whether the command runs a script or a function, or is about them.
    pub fn is_scripting(&self) -> bool {
        self.group == "scripting"
    }

    /// Whether the command reads or changes the function libraries, which all databases share.
    pub fn uses_libraries(&self) -> bool {
        self.is_scripting() && self.container() == "function" && !self.flags.has(Flags::ALLOW_BUSY)
    }

    /// Whether the command, or one in the transaction, runs or compiles Lua. From level 2 on, a log holds only the effects of such a command.
    #[inline]
    pub fn runs_lua(&self, args: Args<'_>) -> bool {
        self.flags.has(Flags::RUNS_SCRIPT)
            || self.flags.has(Flags::COMPILES)
            || self.transaction && transaction::commands(args).any(|command| command.runs_lua(&[]))
    }

    /// Whether the command is a write only because a script may write, so that it can be attempted as a read.
    pub fn may_only_read(&self, args: Args<'_>) -> bool {
        let may_read = |command: &Command| command.is_read() || command.attempt.is_some();
        self.attempt.is_some() && (!self.transaction || transaction::commands(args).all(may_read))
    }

    /// Whether the command affects neither other clients nor the later commands of its own, so that it need not run
    /// for a client that has left.
    pub fn only_replies(&self, args: Args<'_>) -> bool {
        if self.transaction {
            return self.is_read() && transaction::only_replies(args);
        }
        let has = |flag| self.flags.has(flag);
        self.is_read() && has(Flags::READONLY) && !has(Flags::BLOCKING) && !has(Flags::WATCHES)
    }

    /// Whether the command reads the keyspace and changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self.run, Run::Read(_))
    }

    /// The ACL categories of the command, in the order of [`ACL_CATEGORIES`].
    pub fn acl_categories(&self) -> impl Iterator<Item = &'static str> + use<'_> {
        let of_group = match self.group {
            _ if !self.subcommands.is_empty() || !self.categories.is_empty() => "",
            "generic" => "keyspace",
            "sorted-set" => "sortedset",
            "transactions" => "transaction",
            group => group,
        };
        ACL_CATEGORIES.into_iter().filter(move |category| {
            let flagged = match *category {
                "write" => self.flags.has(Flags::WRITE),
                "read" => self.flags.has(Flags::READONLY) && !self.is_scripting(),
                "admin" | "dangerous" => self.flags.has(Flags::ADMIN),
                "pubsub" => self.flags.has(Flags::PUBSUB),
                "fast" | "slow" if self.flags.has(Flags::MODULE) => false,
                "fast" => self.flags.has(Flags::FAST),
                "slow" => !self.flags.has(Flags::FAST),
                "blocking" => self.flags.has(Flags::BLOCKING),
                _ => *category == of_group,
            };
            flagged || self.categories.split(' ').any(|other| other == *category)
        })
    }
}
