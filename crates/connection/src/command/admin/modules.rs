//! The Redis modules whose commands are built in, as clients probe for them, and those that are not supported.

use crate::acl::absent;
use kvorum_keyspace::command::modules::{MODULES, Module};
use kvorum_keyspace::{Args, Error, Sink};

/// The reply of MODULE LIST, which HELLO includes.
pub(in crate::command) fn write_list(out: &mut dyn Sink) {
    out.array(MODULES.len());
    for module in MODULES {
        out.map(4);
        out.bulk(b"name");
        out.bulk(module.name.as_bytes());
        out.bulk(b"ver");
        out.int(module.version);
        out.bulk(b"path");
        out.bulk(b"");
        out.bulk(b"args");
        out.array(0);
    }
}

/// The `modules` section of INFO.
pub fn info_section() -> String {
    let mut section = "# Modules\r\n".to_owned();
    for Module { name, version, .. } in MODULES {
        section +=
            &format!("module:name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]\r\n");
    }
    section
}

/// Redis's error for an unknown command, which clients match. A reason follows for search and vector sets.
#[cold]
pub(in crate::command) fn unknown_command(args: Args<'_>) -> Error {
    let error = kvorum_keyspace::unknown_command(args);
    let reason = match absent::command(args[0]) {
        Some(name) if name.starts_with("ft.") => " (Kvorum does not support search)",
        Some(name) if name.starts_with('v') => " (Kvorum does not support vector sets)",
        _ => return error,
    };
    Error::one_line([error.text().trim_ascii_end(), reason.as_bytes()].concat())
}
