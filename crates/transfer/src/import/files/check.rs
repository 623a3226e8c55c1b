//! The first pass: decodes every selected value as the target will, and adds up the memory that it needs.

use super::walk::{Files, Unit};
use crate::destination::model::ShardModel;
use crate::destination::route::Router;
use crate::error::Result;
use crate::format::rdb::Record;
use crate::format::value::Values;
use crate::import::findings::Findings;
use crate::import::progress::Gauge;
use crate::import::replay;
use crate::report::warn;

impl Files {
    /// Reads everything and writes nothing. Returns a checksum of the files.
    pub(in crate::import) fn check(
        &self,
        router: &Router,
        gauge: &Gauge,
        findings: &mut Findings,
    ) -> Result<u64> {
        let mut model = ShardModel::new(router.value_limits, 1);
        let checksum = self.walk(Values::Keep, gauge, |file, _, unit| {
            match unit {
                Unit::Record(Record::Key(entry)) => findings.check_key(entry, router, &mut model)?,
                Unit::Record(Record::Library(source)) if router.selection().has_functions() => {
                    findings.libraries += 1;
                    if let Some(reason) = model.load_library(&source) {
                        findings.add(reason, &source);
                    }
                }
                Unit::Commands(commands) => {
                    for command in &commands {
                        findings.commands += 1;
                        if let Some(reason) =
                            router.check_command(command.db, command.words(), &mut findings.slots_to_join)
                        {
                            findings.add(reason, replay::subject(command));
                        }
                    }
                }
                Unit::Ending(ending) => {
                    let name = self.0[file].name.display();
                    if ending.lacks_checksum {
                        warn(format_args!("{name} has no checksum, so corrupt values may go undetected"));
                    }
                    if ending.has_dragonfly_flags {
                        warn(format_args!(
                            "{name} has keys with Dragonfly's STICK or Memcached flags, which they lose"
                        ));
                    }
                    if ending.has_search_indexes {
                        warn(format_args!(
                            "{name} has search indexes, which are not imported; Kvorum has no FT commands"
                        ));
                    }
                }
                Unit::Record(Record::Library(_)) => {}
            }
            Ok(())
        })?;
        // Every shard gets the libraries, which are all that the model still holds.
        for shard in 0..router.shards() {
            findings.footprint.add(shard, model.used_bytes());
        }
        Ok(checksum)
    }
}
