//! `aclfile`: one line for each user, as ACL LIST shows it. Empty lines and lines that begin with `#` are skipped.

use super::{Catalog, Hash, User, UserMap};
use kvorum_cluster::USERS_BYTES;
use std::io::Read;
use std::sync::Arc;

/// Most bytes of the file.
const FILE_BYTES: usize = 4 * USERS_BYTES;

/// The users of a file.
#[derive(Clone, Debug)]
pub(crate) struct AclFile {
    pub(crate) users: UserMap,
}

impl AclFile {
    /// Reads a file. The error names its line, and quotes no password.
    pub(crate) fn read(catalog: &'static Catalog, path: &str) -> Result<AclFile, String> {
        let mut text = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES as u64 + 1).read_to_end(&mut text));
        if read.map_err(|error| format!("{path}: {error}"))? > FILE_BYTES {
            return Err(format!("{path}: file exceeds {FILE_BYTES} bytes"));
        }
        let mut users = UserMap::new();
        let lines = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text).split(|byte| *byte == b'\n');
        for (number, line) in (1..).zip(lines) {
            let words: Vec<&[u8]> =
                line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect();
            let user = match words[..] {
                [] | [[b'#', ..], ..] => continue,
                [b"user", name, ..] if users.contains_key(name) => {
                    Err(format!("Duplicate user '{}' found", name.escape_ascii()))
                }
                [b"user", name, ref rules @ ..] => User::new(catalog, name)
                    .with_rules(rules, 0)
                    .map_err(|error| without_passwords(error.text())),
                _ => Err("should start with user keyword followed by the username".to_owned()),
            };
            let user = user.map_err(|why| format!("{path}:{number}: {why}"))?;
            users.insert(user.name.clone(), Arc::new(user));
        }
        Ok(AclFile { users })
    }

    /// The text of a file with these users.
    pub(crate) fn text(&self) -> Vec<u8> {
        self.users.values().flat_map(|user| [user.line(), b"\n".to_vec()].concat()).collect()
    }

    /// Differs between files whose users differ.
    pub(crate) fn digest(&self) -> String {
        Hash::of(&self.text()).text()
    }
}

/// The reason in an error of ACL SETUSER. Its rule is quoted only when it cannot be a password.
fn without_passwords(error: &[u8]) -> String {
    let error = String::from_utf8_lossy(error);
    let parts = error.split_once(" modifier '").and_then(|(_, rest)| rest.rsplit_once("': "));
    match parts {
        Some((rule, why)) if rule.starts_with(['+', '-', '~', '%', '&']) => format!("{rule}: {why}"),
        Some((_, why)) => why.to_owned(),
        None => error.trim_start_matches("ERR ").to_owned(),
    }
}
