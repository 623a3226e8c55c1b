//! Scripts whose keys are on other shards. This server has only their source.

use super::{Data, eval, evalsha, function};
use crate::keyspace::scripts::Sha;
use crate::{Args, Command, Flags, Halt, Outcome, Reader, Sink};

pub(crate) use kvorum_script::ReplyUse;

/// Runs the commands of one script where their keys are.
pub(crate) trait Remote {
    /// False for the `_RO` commands.
    fn may_write(&self) -> bool;

    /// Runs a command on data. `allows_oom` is the script's flag.
    fn call(
        &mut self,
        command: &Command,
        args: Args<'_>,
        allows_oom: bool,
        reply_use: ReplyUse,
        reply: &mut dyn Sink,
    ) -> Outcome;

    /// Logs the command that adds a script to the cache.
    fn add_script(&mut self, sha: &Sha, record: Args<'_>) -> Outcome;

    /// The script was killed or has reached a limit, so its changes must be discarded.
    fn stopped(&mut self, halt: Option<Halt>);
}

/// Runs EVAL, EVALSHA, FCALL or their `_RO` forms. `home` has the scripts, the settings and a supervisor.
pub(crate) fn run(
    home: &Reader<'_>,
    remote: &mut dyn Remote,
    command: &Command,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Outcome {
    let data = Data::Remote(home, remote);
    if command.flags.has(Flags::CALLS_FUNCTION) {
        function::fcall(data, args, out)
    } else if command.flags.has(Flags::NAMES_SCRIPT) {
        evalsha(data, args, out)
    } else {
        eval(data, args, out)
    }
}
