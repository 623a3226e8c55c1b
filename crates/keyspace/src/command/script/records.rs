//! The commands by which a leader tells its replicas of a script or a library that it has compiled. Only the records of a trial hold them.

use crate::{
    Args, Error, Feature, NullSink, Outcome, Sink, Writer,
    command::{Command, Run},
    keyspace::{
        libraries::StoredLibrary,
        scripts::{Sha, sha_of},
    },
};
use std::sync::{Arc, atomic::Ordering};

const ADD_SCRIPT: &[u8] = b"script-add";
const ADD_LIBRARY: &[u8] = b"library-add";

static ROWS: [(&[u8], Command); 2] = [
    (
        ADD_SCRIPT,
        Command::new("script-add", 4, Run::Write(script_add))
            .flags("write fast")
            .requires(Feature::ScriptEffects)
            .internal(),
    ),
    (
        ADD_LIBRARY,
        Command::new("library-add", 3, Run::Write(library_add))
            .flags("write fast")
            .requires(Feature::ScriptEffects)
            .internal(),
    ),
];

/// The row with this name in the log. Clients cannot name it.
pub(in crate::command) fn row(name: &[u8]) -> Option<&'static Command> {
    ROWS.iter().find(|(own, _)| *own == name).map(|(_, row)| row)
}

/// In a trial: adds a script. `is_loaded` says whether it came with SCRIPT LOAD.
pub(super) fn add_script(writer: &mut Writer<'_>, source: &[u8], is_loaded: bool) -> Outcome {
    let forgotten = (!is_loaded).then(|| writer.scripts().least_used()).flatten();
    writer.run_recorded(script_add, &script_record(source, is_loaded, forgotten.as_ref()), &mut NullSink)
}

/// The command that adds a script, in place of the `forgotten` one.
pub(super) fn script_record<'a>(
    source: &'a [u8],
    is_loaded: bool,
    forgotten: Option<&'a Sha>,
) -> [&'a [u8]; 4] {
    [ADD_SCRIPT, source, if is_loaded { b"1" } else { b"0" }, forgotten.map_or(&[], |sha| sha)]
}

/// In a trial: adds a library, or replaces the one with its name.
pub(super) fn add_library(writer: &mut Writer<'_>, library: &StoredLibrary) -> Outcome {
    writer.run_recorded(library_add, &[ADD_LIBRARY, &library.source, &library.description()], &mut NullSink)
}

/// `script-add source is-loaded forgotten`. The last one is the SHA-1 of a script, or empty.
fn script_add(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let sha = sha_of(args[1]);
    if !args[3].is_empty() && writer.keyspace().journal.is_none() {
        writer.keyspace().reads.evicted_scripts.fetch_add(1, Ordering::Relaxed);
    }
    writer.change_scripts("scriptadd", &[&sha, args[2], args[3]], |scripts| {
        args[3].try_into().into_iter().for_each(|forgotten| scripts.forget(forgotten));
        scripts.add(&sha, args[1], args[2] == b"1");
    });
    out.ok();
    Ok(())
}

/// `library-add source description`
fn library_add(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let library = StoredLibrary::described(args[1], args[2]).ok_or(Error::SYNTAX)?;
    writer.scripts().admit_library(&library, true)?;
    writer.supersede_incoming(Some(&library.name));
    writer.change_scripts("funcadd", &args[1..], |scripts| scripts.add_library(Arc::new(library)));
    out.ok();
    Ok(())
}
