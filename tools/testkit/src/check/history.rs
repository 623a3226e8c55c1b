//! A record of operations and their outcomes.
//!
//! Times are nanoseconds of one monotonic clock of this process. An operation is recorded from just before it is
//! sent until just after its outcome is known. So operations that really overlapped also overlap in the record.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// The action of a register operation. All values written to one key are different.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Action {
    /// Read the register; its [`Ending`] holds the result.
    Read,
    /// Write this value.
    Write(u64),
}

/// How an operation ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Ending {
    /// The operation ran. A read returned this value (`None`: the key does not exist); a write has `None`.
    Ok(Option<u64>),
    /// The operation certainly did not run.
    Fail,
    /// An indefinite error: the operation may have run, or may still take effect at any later time.
    Info,
}

/// One operation of one client on one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The client.
    pub client: u32,
    /// The register.
    pub key: u64,
    /// The action.
    pub action: Action,
    /// When it was sent.
    pub start_ns: u64,
    /// When the outcome was known.
    pub end_ns: u64,
    /// The outcome.
    pub ending: Ending,
}

/// Records operations of many tasks.
#[derive(Clone, Debug)]
pub struct Recorder {
    origin: Instant,
    operations: Arc<Mutex<Vec<Operation>>>,
}

impl Default for Recorder {
    fn default() -> Recorder {
        Recorder { origin: Instant::now(), operations: Arc::default() }
    }
}

impl Recorder {
    /// Nanoseconds since the recorder was made.
    pub fn now_ns(&self) -> u64 {
        self.origin.elapsed().as_nanos() as u64
    }

    /// Records an operation that started at `start_ns` and ends now.
    pub fn record(&self, client: u32, key: u64, action: Action, start_ns: u64, ending: Ending) {
        let end_ns = self.now_ns();
        self.operations.lock().push(Operation { client, key, action, start_ns, end_ns, ending });
    }

    /// Number of operations that have ended so far.
    pub fn len(&self) -> usize {
        self.operations.lock().len()
    }

    /// Whether no operation has ended yet.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All operations so far, ordered by start.
    pub fn history(&self) -> Vec<Operation> {
        let mut history = self.operations.lock().clone();
        history.sort_by_key(|operation| operation.start_ns);
        history
    }
}

/// An operation of any kind, in the terms of Jepsen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The client.
    pub client: u32,
    /// When it was sent.
    pub start_ns: u64,
    /// When the outcome was known.
    pub end_ns: u64,
    /// Its name, such as `read`.
    pub f: &'static str,
    /// `ok`, `fail` or `info`.
    pub kind: &'static str,
    /// Its arguments, in EDN.
    pub sent: String,
    /// Its arguments and results, in EDN.
    pub ended: String,
}

/// Operations in Jepsen's format (EDN, one map per line), for independent checkers such as Knossos and Elle.
///
/// A process of Jepsen never continues after an indefinite error, because its operation may still run. So from then on the client has another
/// process number.
pub fn entries_to_edn(entries: &[Entry]) -> String {
    let clients = entries.iter().map(|entry| entry.client + 1).max().unwrap_or(0);
    let mut in_order: Vec<&Entry> = entries.iter().collect();
    in_order.sort_by_key(|entry| (entry.start_ns, entry.client));
    let mut processes: Vec<u32> = (0..clients).collect();
    let mut events = Vec::with_capacity(2 * entries.len());
    for entry in in_order {
        let process = &mut processes[entry.client as usize];
        events.push((entry.start_ns, false, *process, entry));
        events.push((entry.end_ns, true, *process, entry));
        if entry.kind == "info" {
            *process += clients;
        }
    }
    events.sort_by_key(|(time, ends, process, _)| (*time, *ends, *process));
    let mut edn = String::new();
    for (index, (time, ends, process, entry)) in events.into_iter().enumerate() {
        let (kind, value) = if ends { (entry.kind, &entry.ended) } else { ("invoke", &entry.sent) };
        let _ = writeln!(
            edn,
            "{{:index {index}, :time {time}, :process {process}, :type :{kind}, :f :{}, :value {value}}}",
            entry.f
        );
    }
    edn
}

/// The history in Jepsen's format. A value is a pair of the key and its value.
pub fn to_edn(history: &[Operation]) -> String {
    let entry = |operation: &Operation| {
        let value = |value: Option<u64>| match value {
            Some(value) => format!("[{} {value}]", operation.key),
            None => format!("[{} nil]", operation.key),
        };
        let (f, sent, ended) = match (operation.action, operation.ending) {
            (Action::Read, Ending::Ok(seen)) => ("read", None, seen),
            (Action::Read, _) => ("read", None, None),
            (Action::Write(new), _) => ("write", Some(new), Some(new)),
        };
        let kind = match operation.ending {
            Ending::Ok(_) => "ok",
            Ending::Fail => "fail",
            Ending::Info => "info",
        };
        let Operation { client, start_ns, end_ns, .. } = *operation;
        Entry { client, start_ns, end_ns, f, kind, sent: value(sent), ended: value(ended) }
    };
    entries_to_edn(&history.iter().map(entry).collect::<Vec<_>>())
}

/// Writes the history to `path`, so that a failure can be analysed.
///
/// # Errors
/// An error of the operating system.
pub fn save(history: &[Operation], path: &Path) -> std::io::Result<()> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    std::fs::write(path, to_edn(history))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_has_another_process_after_an_indefinite_error() {
        let write = |client, start_ns, ending| Operation {
            client,
            key: 7,
            action: Action::Write(start_ns),
            start_ns,
            end_ns: start_ns + 1,
            ending,
        };
        let history =
            [write(1, 1, Ending::Info), write(1, 3, Ending::Ok(None)), write(0, 5, Ending::Ok(None))];
        let edn = to_edn(&history);
        let processes: Vec<&str> = edn.lines().map(|line| line.split(' ').nth(5).unwrap()).collect();
        assert_eq!(processes, ["1,", "1,", "3,", "3,", "0,", "0,"]);
    }

    #[test]
    fn edn_has_an_invocation_and_an_end_for_each_operation_in_time() {
        let history = [
            Operation {
                client: 1,
                key: 7,
                action: Action::Write(3),
                start_ns: 10,
                end_ns: 40,
                ending: Ending::Info,
            },
            Operation {
                client: 2,
                key: 7,
                action: Action::Read,
                start_ns: 20,
                end_ns: 30,
                ending: Ending::Ok(None),
            },
        ];
        assert_eq!(
            to_edn(&history),
            "{:index 0, :time 10, :process 1, :type :invoke, :f :write, :value [7 3]}\n\
             {:index 1, :time 20, :process 2, :type :invoke, :f :read, :value [7 nil]}\n\
             {:index 2, :time 30, :process 2, :type :ok, :f :read, :value [7 nil]}\n\
             {:index 3, :time 40, :process 1, :type :info, :f :write, :value [7 3]}\n"
        );
    }
}
