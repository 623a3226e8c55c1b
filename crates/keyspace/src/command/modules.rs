//! The Redis modules whose commands are built in, and the defaults of their table rows.

use super::{Command, ReadFn, WriteFn, key, series};
use crate::Feature;

/// A module, as MODULE LIST reports it.
#[derive(Clone, Copy, Debug)]
pub struct Module {
    /// Its name.
    pub name: &'static str,
    /// The version whose commands Kvorum implements.
    pub version: i64,
    /// The [groups](Command::group) of its commands, which are also their ACL categories.
    pub groups: &'static [&'static str],
}

/// All built-in modules.
pub const MODULES: [Module; 3] = [
    Module { name: series::MODULE, version: series::MODULE_VERSION, groups: &[series::MODULE] },
    Module { name: "ReJSON", version: 80_800, groups: &[JSON.group] },
    Module {
        name: "bf",
        version: 80_800,
        groups: &[BLOOM.group, CUCKOO.group, COUNT_MIN.group, TOP_K.group, T_DIGEST.group],
    },
];

pub(super) const JSON: Family = Family { group: "json" };
pub(super) const BLOOM: Family = Family { group: "bloom" };
pub(super) const CUCKOO: Family = Family { group: "cuckoo" };
pub(super) const COUNT_MIN: Family = Family { group: "cms" };
pub(super) const TOP_K: Family = Family { group: "topk" };
pub(super) const T_DIGEST: Family = Family { group: "tdigest" };

/// The commands of one module type.
#[derive(Clone, Copy, Debug)]
pub(super) struct Family {
    pub(super) group: &'static str,
}

impl Family {
    /// A row for a command that reads the key in its first argument.
    pub(super) const fn read(
        self,
        name: &'static str,
        arity: i8,
        run: ReadFn,
        summary: &'static str,
    ) -> Command {
        self.row(super::read(name, arity, run), summary).keys(const { &[key(1, "RO access")] })
    }

    /// A row for a command that may change the key in its first argument.
    pub(super) const fn write(
        self,
        name: &'static str,
        arity: i8,
        run: WriteFn,
        summary: &'static str,
    ) -> Command {
        self.row(super::write(name, arity, run), summary).keys(const { &[key(1, "RW update")] })
    }

    /// Adds a row to the family.
    pub(super) const fn row(self, row: Command, summary: &'static str) -> Command {
        row.about(self.group, "8.0.0", summary).flags("module").requires(Feature::ModuleTypes)
    }
}
