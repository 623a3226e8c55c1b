//! Time series: the commands of RedisTimeSeries, with its replies and its texts of errors.

mod downsample;
mod filter;
mod follow;
mod options;
mod policy;
mod read;
mod reply;
mod request;
mod rules;
mod search;
mod write;

use super::{Command, ReadFn, Run, WriteFn, counted, key, keys, number, work::Work};
use crate::command::{Across, Merge};
use crate::value::series::Dialect;
use crate::{Args, Error, Feature, Keyspace};
pub(super) use follow::resolve_start;
pub(crate) use follow::{MAX_AWAITED, condition, without_wait};
pub use reply::{MAX_REPLY_BYTES, TOO_LARGE};
pub(super) use rules::renamed;
pub use rules::{KeyPosition, find_cross_slot_rules};
pub use search::{Search, ask_shard, is_search_part};

/// The name of the module, of its group of commands, and of its ACL category.
pub const MODULE: &str = "timeseries";
/// The version of the module whose commands these are.
pub const MODULE_VERSION: i64 = 81_000;

/// The event of a change that invalidates caches, but for which the module sends no keyspace notification.
pub const UNANNOUNCED: &str = "ts.unannounced";

const MISSING: Error = Error::new("ERR TSDB: the key does not exist");
const WRONG_PARAMETERS: Error = Error::new("ERR TSDB: wrong parameters");

/// The usage line of a command with the options of a series.
macro_rules! with_options {
    ($own:literal) => {
        concat!($own, " [RETENTION milliseconds] [CHUNK_SIZE size:integer] [DUPLICATE_POLICY policy] [IGNORE milliseconds difference:double] [LABELS label value [label value ...]]")
    };
}

/// The usage line of a command with the options of a range.
macro_rules! with_range {
    ($before:literal, $behind:literal) => {
        concat!($before, "from to [LATEST] [FILTER_BY_TS timestamp [timestamp ...]] [FILTER_BY_VALUE min:double max:double] [COUNT count] [ALIGN align] [AGGREGATION aggregators milliseconds] [BUCKETTIMESTAMP place] [EMPTY]", $behind)
    };
}

const INCREMENT: &str = with_options!("key value:double [TIMESTAMP timestamp] [ENCODING encoding]");
const RANGE: &str = with_range!("key ", "");
const NRANGE: &str = with_range!("numkeys key [key ...] ", "");
const MRANGE: &str = with_range!(
    "",
    " [WITHLABELS] [SELECTED_LABELS label [label ...]] [EXCLUDEEMPTY] FILTER filter [filter ...] [GROUPBY label REDUCE reducer]"
);

pub(super) static COMMANDS: &[Command] = &[
    writes("ts.create", -2, write::create, "Creates an empty time series")
        .flags("denyoom fast")
        .usage(with_options!("key [ENCODING encoding]")),
    writes("ts.alter", -2, write::alter, "Changes the options or labels of a series")
        .flags("denyoom fast")
        .usage(with_options!("key")),
    writes("ts.add", -4, write::add, "Adds a sample to a series")
        .flags("denyoom fast")
        .usage(with_options!("key timestamp value:double [ON_DUPLICATE policy] [ENCODING encoding]")),
    writes("ts.madd", -4, write::madd, "Adds samples to existing series")
        .flags("denyoom")
        .across(Across::EachKey(Merge::Array))
        .keys(&[keys(1, -1, 3, "RW update")])
        .work(Work::Other(|_, args| 4 * args.len()))
        .usage("key timestamp value:double [key timestamp value:double ...]"),
    writes("ts.incrby", -3, write::increment::<1>, "Increments the newest value of a series")
        .flags("denyoom fast")
        .usage(INCREMENT),
    writes("ts.decrby", -3, write::increment::<-1>, "Decrements the newest value of a series")
        .flags("denyoom fast")
        .usage(INCREMENT),
    writes("ts.del", 4, write::delete, "Deletes samples in a time range").usage("key from to"),
    writes("ts.createrule", -6, rules::create, "Downsamples a series into another")
        .flags("denyoom fast")
        .across(Across::Never)
        .keys(&[key(1, "RW access update"), key(2, "RW update")])
        .usage("source destination AGGREGATION aggregator milliseconds [align:integer]"),
    writes("ts.deleterule", 3, rules::delete, "Deletes a downsampling rule")
        .flags("fast")
        .across(Across::Never)
        .keys(&[key(1, "RW update"), key(2, "RW update")])
        .usage("source destination"),
    reads("ts.get", -2, read::get, "Returns the newest sample of a series")
        .work(Work::Other(read::work_of_get))
        .usage("key [LATEST]"),
    reads("ts.info", -2, read::info, "Describes a series")
        .work(Work::Part(read::work_of_info))
        .tips("dont_cache")
        .usage("key [DEBUG]"),
    reads("ts.range", -4, read::range::<false>, "Queries a series by time range")
        .work(Work::Other(read::work_of_range))
        .usage(RANGE),
    reads("ts.revrange", -4, read::range::<true>, "Queries a series by time range, newest first")
        .work(Work::Other(read::work_of_range))
        .usage(RANGE),
    joins("ts.nrange", read::join::<false>, "Joins several series by timestamp"),
    joins("ts.nrevrange", read::join::<true>, "Joins several series by timestamp, newest first"),
    Command { run: Run::Write(follow::wait), ..READ }
        .flags("blocking timeout_option")
        .reads_as(|args| (!follow::may_wait(args)).then_some(&READ_NOW)),
    searches("ts.mget", -3, "Returns the newest sample of each matching series")
        .usage("[LATEST] [WITHLABELS] [SELECTED_LABELS label [label ...]] FILTER filter [filter ...]"),
    searches("ts.mrange", -5, "Queries series by label and time range").usage(MRANGE),
    searches("ts.mrevrange", -5, "Queries series by label and time range, newest first").usage(MRANGE),
    searches("ts.queryindex", -2, "Finds series by label").usage("filter [filter ...]"),
    searches("ts.querylabels", -2, "Lists label names or values")
        .usage("<LABELS | VALUES label> [FILTER filter [filter ...]]"),
];

const READ: Command = reads("ts.read", -3, follow::read, "Returns the samples since a timestamp, or blocks")
    .work(Work::Part(follow::work))
    .tips("dont_cache")
    .usage("key timestamp [BLOCK milliseconds count] [MAX_COUNT count]");
static READ_NOW: Command = READ;

/// The share of one shard in a search.
static PART: Command = super::read("series-part", -4, search::part)
    .work(Work::Other(|reader, args| search::work(reader, &args[2..])))
    .requires(Feature::TimeSeries)
    .internal();

/// The row of the command that servers send each other. Clients cannot name it.
pub(super) fn row(name: &[u8]) -> Option<&'static Command> {
    (name == PART.name.as_bytes()).then_some(&PART)
}

const fn writes(name: &'static str, arity: i8, run: WriteFn, summary: &'static str) -> Command {
    super::write(name, arity, run)
        .keys(const { &[key(1, "RW update")] })
        .about(MODULE, "8.0.0", summary)
        .requires(Feature::TimeSeries)
}

const fn reads(name: &'static str, arity: i8, run: ReadFn, summary: &'static str) -> Command {
    super::read(name, arity, run)
        .flags("may_read_latest")
        .keys(const { &[key(1, "RO access")] })
        .about(MODULE, "8.0.0", summary)
        .requires(Feature::TimeSeries)
}

const fn joins(name: &'static str, run: ReadFn, summary: &'static str) -> Command {
    let row = reads(name, -5, run, summary).flags("movablekeys").keys(const { &[counted(1, "RO access")] });
    row.across(Across::Values).work(Work::Other(read::work_of_join)).usage(NRANGE)
}

const fn searches(name: &'static str, arity: i8, summary: &'static str) -> Command {
    reads(name, arity, search::run, summary)
        .flags("searches")
        .tips("dont_cache")
        .keys(&[])
        .work(Work::Other(search::work))
}

fn dialect_of(keyspace: &Keyspace) -> Dialect {
    Dialect::at(keyspace.rules.level)
}

fn wrong_type(dialect: Dialect) -> Error {
    let module = Error::new("ERR WRONGTYPE Operation against a key holding the wrong kind of value");
    dialect.choose(Error::WRONG_TYPE, module)
}

/// The module reports a missing argument of some options as a wrong arity.
pub(super) fn wrong_arity(args: Args<'_>) -> Error {
    Error::wrong_arity(&String::from_utf8_lossy(args[0]).to_ascii_lowercase())
}

/// The module ignores the words that it does not know, and client libraries rely on that.
fn unknown_word(dialect: Dialect) -> Result<(), Error> {
    dialect.choose(Err(WRONG_PARAMETERS), Ok(()))
}

/// Takes the next argument off the front.
fn next<'a>(rest: &mut Args<'a>) -> Option<&'a [u8]> {
    rest.split_off_first().copied()
}

/// Takes the arguments before the first that `ends` them.
fn until<'a>(rest: &mut Args<'a>, ends: impl Fn(&[u8]) -> bool) -> Args<'a> {
    let count = rest.iter().take_while(|word| !ends(word)).count();
    rest.split_off(..count).unwrap_or_default()
}

/// An integer from 0 on.
pub(super) fn unsigned(text: &[u8]) -> Option<u64> {
    u64::try_from(number::parse(text)?).ok()
}

/// The item with this name, in upper or lower case.
fn named<T: Copy>(all: &[(&str, T)], name: &[u8]) -> Option<T> {
    all.iter().find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(name)).map(|(_, item)| *item)
}
