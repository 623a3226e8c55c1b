//! `kvorum import --abandon`: removes what an unfinished import has left in the target and in the spool.

use super::spool::Spool;
use crate::destination::{Target, import_mode, marker};
use crate::error::Result;
use crate::import::Args;
use crate::net::keyspace;
use crate::report::{counted, say, warn};
use crate::selection::Selection;

/// Keys are kept, because the source may have lost them. An importer that is still running fails at its next write.
pub(in crate::import) fn abandon(args: &Args) -> Result<()> {
    let target = Target::discover(&args.to, args.credentials.load()?)?;
    let source_name = marker::remove_all(&target)?;
    let mut keys = 0;
    for mut leader in target.leaders() {
        keys += leader.run(keyspace::sizes)?.values().sum::<u64>();
    }
    import_mode::end(&target)?;
    if source_name.is_empty() {
        say("The target has no unfinished import, and import-mode is off.");
        return Ok(());
    }
    if let Some((_, id)) = Selection::unqualified(&source_name).rsplit_once(", spool ") {
        match Spool::open_existing(&args.live.spool, id) {
            Some(spool) => spool.discard(),
            None => warn("the import's spool directory is elsewhere or still in use; delete it manually"),
        }
    }
    say(format_args!(
        "Abandoned the import, and import-mode is off. The target keeps its {}, which may be an incomplete copy.",
        counted(keys, "key")
    ));
    Ok(())
}
