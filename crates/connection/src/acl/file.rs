//! The users of `aclfile`, or of the `user` lines in a redis.conf: one line for each user, as ACL LIST shows it.
//!
//! Contract: errors and warnings name their line, and quote no password.

use super::{Catalog, DEFAULT, Hash, User, UserMap};
use kvorum_cluster::USERS_BYTES;
use kvorum_config::{Password, UserLine, whitespace_warning};
use kvorum_tls::text::TextError;
use std::io::Read;
use std::sync::Arc;

/// Most bytes of the file.
const FILE_BYTES: usize = 4 * USERS_BYTES;

/// An invalid word that resembles one of these is a typing error, not a password.
const KEYWORDS: [&str; 13] = [
    "allchannels",
    "allcommands",
    "allkeys",
    "clearselectors",
    "nocommands",
    "nopass",
    "off",
    "on",
    "reset",
    "resetchannels",
    "resetkeys",
    "resetpass",
    "sanitize-payload",
];

/// The users of a file.
#[derive(Clone, Debug)]
pub struct AclFile {
    pub users: UserMap,
    /// Differs between files that define different users. It does not depend on `requirepass`.
    pub digest: String,
    /// The file decides the rules of `default`, but not its passwords.
    pub keeps_default_password: bool,
    pub warnings: Vec<String>,
}

impl AclFile {
    pub fn new(users: UserMap) -> AclFile {
        let mut file =
            AclFile { users, digest: String::new(), keeps_default_password: false, warnings: Vec::new() };
        file.digest = Hash::of(&file.text()).text();
        file
    }

    /// Reads `aclfile`. Empty lines and lines that begin with `#` are skipped.
    pub fn read(catalog: &'static Catalog, path: &str) -> Result<AclFile, String> {
        let mut text = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES as u64 + 1).read_to_end(&mut text));
        if read.map_err(|error| format!("{path}: {error}"))? > FILE_BYTES {
            return Err(format!("{path}: file exceeds {FILE_BYTES} bytes"));
        }
        // ACL SAVE writes names and patterns with any bytes, but no password in clear text.
        let is_saved = text.starts_with(b"user ") && !text.windows(2).any(|pair| pair == b" >");
        match kvorum_tls::text::decode(&text) {
            Ok(decoded) => text = decoded.into_bytes(),
            Err(TextError::Encoding) if is_saved => {}
            Err(error) => return Err(format!("{path}: {error}")),
        }
        let mut lines = Vec::new();
        for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
            let words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
            let words: Vec<Vec<u8>> = words.map(Vec::from).collect();
            if words.first().is_some_and(|word| !word.starts_with(b"#")) {
                lines.push(UserLine { place: format!("{path}:{number}"), words });
            }
        }
        let mut file = AclFile::parse(catalog, &lines)?;
        file.warnings.extend(lines.is_empty().then(|| format!("{path}: the ACL file defines no users")));
        Ok(file)
    }

    pub fn parse(catalog: &'static Catalog, lines: &[UserLine]) -> Result<AclFile, String> {
        let mut users = UserMap::new();
        let mut warnings = Vec::new();
        for UserLine { place, words } in lines {
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let user = match words[..] {
                [b"user", name, ..] if users.contains_key(name) => {
                    Err(format!("Duplicate user '{}' found", name.escape_ascii()))
                }
                [b"user", name, ref rules @ ..] => User::new(catalog, name)
                    .with_rules(rules, 0)
                    .map_err(|error| describe_error(error.text(), rules)),
                _ => Err("should start with user keyword followed by the username".to_owned()),
            };
            let user = user.map_err(|why| format!("{place}: {why}"))?;
            let passwords = words.iter().filter_map(|word| word.strip_prefix(b">"));
            for warning in passwords.filter_map(whitespace_warning) {
                warnings.push(format!("{place}: password: {warning}"));
            }
            users.insert(user.name.clone(), Arc::new(user));
        }
        Ok(AclFile { warnings, ..AclFile::new(users) })
    }

    /// Redis's CONFIG REWRITE adds a `default` user with `nopass`, which must not remove a password that is set
    /// later, in the configuration or at runtime.
    pub(crate) fn protect_default(&mut self, requirepass: &Password) {
        let Some(user) = self.users.get_mut(DEFAULT).filter(|user| user.takes_any_password()) else { return };
        self.keeps_default_password = true;
        if !requirepass.is_empty() {
            *user = Arc::new(user.with_password(requirepass.reveal(), 0));
            self.warnings.push("requirepass overrides `nopass` in the `user default` line".to_owned());
        }
    }

    /// Adds a warning if these users leave `default` open, or contradict `requirepass`.
    pub(crate) fn check_default(&mut self, requirepass: &Password) {
        let warning = match self.users.get(DEFAULT) {
            None if requirepass.is_empty() => {
                "neither requirepass nor `user default` is configured: unless the default user was changed at \
                 runtime, clients have full access without a password"
            }
            Some(user) if !requirepass.is_empty() && !user.has_password(requirepass.reveal()) => {
                "the `user default` line contradicts requirepass, and overrides it at cluster creation and \
                 whenever a `user` line changes; remove one of them"
            }
            _ => return,
        };
        self.warnings.push(warning.to_owned());
    }

    /// The text of a file with these users.
    pub fn text(&self) -> Vec<u8> {
        self.users.values().flat_map(|user| [user.line(), b"\n".to_vec()].concat()).collect()
    }
}

/// The reason in an error of ACL SETUSER, with its rule. A rule that may be a password is given by its position.
fn describe_error(error: &[u8], rules: &[&[u8]]) -> String {
    let error = String::from_utf8_lossy(error);
    let Some((rule, why)) = error.split_once(" modifier '").and_then(|(_, rest)| rest.rsplit_once("': "))
    else {
        return error.trim_start_matches("ERR ").to_owned();
    };
    if rule == "#" {
        return "a comment must be on its own line".to_owned();
    }
    let is_typo = KEYWORDS.iter().any(|keyword| strsim::osa_distance(keyword, rule) <= 1);
    if is_typo || rule.starts_with(['+', '-', '~', '%', '&', '(']) && !rule.contains('>') {
        return format!("{rule}: {why}");
    }
    match (3..).zip(rules).find(|(_, word)| String::from_utf8_lossy(word) == rule) {
        Some((number, _)) => format!("word {number} (hidden, as it may be a password): {why}"),
        None => why.to_owned(),
    }
}
