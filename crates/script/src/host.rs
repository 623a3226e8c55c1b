//! The host of a script: it runs the script's commands on the data, and takes the replies.

use std::borrow::Cow;
use std::rc::Rc;

/// The version of RESP that a script has chosen with `redis.setresp`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Protocol {
    /// Maps are lists, booleans are integers, floats are texts, and a missing value is `false`. Every script starts with it.
    #[default]
    Resp2,
    /// All types of replies.
    Resp3,
}

/// The reply to a command, or of a script.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// No value.
    Null,
    /// An integer.
    Integer(i64),
    /// A string of any bytes.
    Bulk(Vec<u8>),
    /// A status such as `OK`.
    Status(Cow<'static, [u8]>),
    /// An error with its code, such as `WRONGTYPE Operation against…`, without a leading minus.
    Error(Vec<u8>),
    /// A list.
    Array(Vec<Reply>),
    /// Keys and values.
    Map(Vec<(Reply, Reply)>),
    /// Different elements in no special order.
    Set(Vec<Reply>),
    /// A boolean. RESP2 has the integers 1 and 0 instead.
    Boolean(bool),
    /// A float.
    Double(f64),
    /// The digits of an integer of any size.
    BigNumber(Vec<u8>),
    /// A text with its format, such as `txt`.
    Verbatim([u8; 3], Vec<u8>),
}

/// The answer to a command that a script has called.
#[derive(Clone, PartialEq, Debug)]
pub struct Answer {
    /// The reply. An error ends a script that used `redis.call`, and is a value for `redis.pcall`.
    pub reply: Reply,
    /// Work that the command did, in the units of [`Budget::work`](crate::Budget::work).
    pub work: u64,
}

/// The severity of a line that a script writes to the server's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// `redis.LOG_DEBUG`
    Debug,
    /// `redis.LOG_VERBOSE`
    Verbose,
    /// `redis.LOG_NOTICE`
    Notice,
    /// `redis.LOG_WARNING`
    Warning,
}

/// The decision of a [`Watchdog`] about a script that has worked for some milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Demand {
    /// The script continues.
    Continue,
    /// The script ends with the error of SCRIPT KILL.
    Die,
    /// The script ends with [`End::Stopped`](crate::End::Stopped). The host knows why.
    Stop,
}

/// Ends a script for a reason other than its counted budget, such as time.
pub trait Watchdog {
    /// Whether the script continues. Called after about each `work` units, also in the middle of a library function.
    fn demand(&self, work: u64) -> Demand;

    /// Whether the script may hold this many bytes in all. Called as often as [`demand`](Self::demand), and before large allocations.
    fn grants_memory(&self, _bytes: u64) -> bool {
        true
    }
}

/// The user of a [debugged](crate::Script::debug) script. No method blocks for long, so that the [`Watchdog`] stays in control.
pub trait DebugConsole {
    /// Shows lines of output. The script is paused until the next command.
    fn send(&self, lines: Vec<Vec<u8>>);

    /// Waits a few milliseconds for a command and its arguments.
    fn receive(&self) -> Option<Vec<Vec<u8>>>;

    /// Whether the script should pause, because it has run for long since the last command.
    fn is_overdue(&self) -> bool;

    /// Takes the last lines of a script that has ended.
    fn finish(&self, lines: Vec<Vec<u8>>);
}

/// How much of a command's reply can affect a script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyUse {
    /// All of it.
    Value,
    /// Only whether it is an error: `redis.call` is a statement of its own.
    Error,
    /// Nothing: `redis.pcall` is a statement of its own.
    None,
}

/// The database behind a script. Without a [watchdog](Host::watchdog), equal answers give equal calls and an equal end.
pub trait Host {
    /// Runs a command. `arguments` has at least the name of the command.
    ///
    /// The host checks that scripts may call it, its number of arguments, its keys, and the flags of the script. Errors are replies. The
    /// reply may contain types of RESP3 under both protocols; the script gets them as the protocol demands.
    fn call(&mut self, arguments: &[&[u8]], protocol: Protocol) -> Answer;

    /// Tells what the script will do with the reply of its next [`call`](Self::call).
    fn announce_call(&mut self, _: ReplyUse) {}

    /// Whether the client that runs the script may run a command; `None` if there is no such command.
    fn may_call(&mut self, arguments: &[&[u8]]) -> Option<bool>;

    /// A number as a command argument, in the database's format for floats. Versions before 8.6 do not ask.
    fn format_number(&mut self, number: f64) -> String {
        number.to_string()
    }

    /// The seed of the script's random numbers.
    fn seed(&mut self) -> u64;

    /// Takes a line for the server's log.
    fn log(&mut self, level: Level, text: &[u8]);

    /// The watchdog of this call. With one, the counted work may differ from call to call.
    fn watchdog(&self) -> Option<Rc<dyn Watchdog>> {
        None
    }

    /// The function that runs the rest of a script that has worked for some milliseconds. It calls its argument exactly once. So a host can
    /// let other tasks run meanwhile, and short scripts do not pay for that.
    fn runner(&self) -> fn(&mut dyn FnMut()) {
        |work| work()
    }
}
