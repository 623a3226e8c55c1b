//! A user: its passwords and its selectors, made from the rules of ACL SETUSER.

use super::Catalog;
use super::databases::Databases;
use super::selector::{Denial, SYNTAX, Selector, UNKNOWN_NAME, has_blank};
use kvorum_cluster::StoredUser;
use kvorum_keyspace::{Args, Command, DATABASES, Error, Readable, Sink};
use std::hint::black_box;
use std::rc::Rc;
use std::sync::Arc;

/// The user of every new connection.
pub const DEFAULT: &[u8] = b"default";

/// Most bytes of a user's name, and of its rules.
const NAME_BYTES: usize = 256;
const RULES_BYTES: usize = 64 << 10;
/// Most selectors of a user beside the first.
const SELECTORS: usize = 64;

const NO_SUCH_PASSWORD: &str = "The password you are trying to remove from the user does not exist";
const NO_HASH: &str =
    "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters";
const TOO_MANY_SELECTORS: &str = "A user can have at most 64 selectors";

/// The SHA-256 of a password, in hex digits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Hash([u8; 64]);

impl Hash {
    pub fn of(password: &[u8]) -> Hash {
        let digest = ring::digest::digest(&ring::digest::SHA256, password);
        let mut digits = [0; 64];
        hex::encode_to_slice(digest, &mut digits).expect("a SHA-256 digest has 32 bytes");
        Hash(digits)
    }

    fn parse(digits: &[u8]) -> Result<Hash, &'static str> {
        let is_hex = digits.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        digits.try_into().ok().filter(|_| is_hex).map(Hash).ok_or(NO_HASH)
    }

    pub fn text(&self) -> String {
        to_text(&self.0)
    }

    /// Compares in a time that does not depend on the digits.
    fn matches(&self, other: &Hash) -> bool {
        self.0.iter().zip(&other.0).fold(0, |difference, (one, other)| black_box(difference | one ^ other))
            == 0
    }
}

impl std::fmt::Debug for Hash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

/// A user.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    pub name: Vec<u8>,
    credentials: Credentials,
    /// See [`StoredUser::credentials_ms`].
    pub credentials_ms: u64,
    /// The flag about the payloads of RESTORE. It has no effect, because all payloads are checked.
    sanitize: Option<&'static str>,
    /// At least one.
    selectors: Vec<Selector>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Credentials {
    is_on: bool,
    takes_any_password: bool,
    passwords: Vec<Hash>,
}

impl User {
    /// A user who is off and may do nothing.
    pub fn new(catalog: &'static Catalog, name: &[u8]) -> User {
        let mut selector = Selector::new(catalog);
        selector.settle();
        User {
            name: name.to_vec(),
            credentials: Credentials::default(),
            credentials_ms: 0,
            sanitize: None,
            selectors: vec![selector],
        }
    }

    /// The user `default` as `requirepass` makes it.
    pub(crate) fn default_with(catalog: &'static Catalog, password: &[u8]) -> User {
        let mut user = User::new(catalog, DEFAULT).with_password(password, 0);
        user.credentials.is_on = true;
        for rule in ["~*", "&*", "+@all"] {
            user.selectors[0].apply(rule.as_bytes()).expect("these rules are valid");
        }
        user.selectors[0].settle();
        user
    }

    /// This user with one password, or without the need for any if that is empty.
    pub(crate) fn with_password(&self, password: &[u8], now_ms: u64) -> User {
        let passwords = (!password.is_empty()).then(|| Hash::of(password)).into_iter().collect();
        let credentials =
            Credentials { takes_any_password: password.is_empty(), passwords, ..self.credentials };
        User { credentials, ..self.clone() }.after(self, now_ms)
    }

    /// This user with the passwords of another one.
    pub fn with_passwords_of(&self, other: &User) -> User {
        let credentials = Credentials { is_on: self.credentials.is_on, ..other.credentials.clone() };
        User { credentials, ..self.clone() }
    }

    /// This user after the rules of ACL SETUSER, or Redis's error.
    pub fn with_rules(&self, rules: Args<'_>, now_ms: u64) -> Result<User, Error> {
        if has_blank(&self.name) {
            return Err(Error::new("ERR Usernames can't contain spaces or null characters"));
        }
        if !(1..=NAME_BYTES).contains(&self.name.len()) {
            return Err(Error::owned(format!("ERR Usernames must be 1 to {NAME_BYTES} bytes long")));
        }
        let too_long =
            || Error::owned(format!("ERR The rules of a user must not be longer than {RULES_BYTES} bytes"));
        if rules.iter().map(|rule| rule.len() + 1).sum::<usize>() > RULES_BYTES {
            return Err(too_long());
        }
        let mut user = self.clone();
        for rule in joined(rules)? {
            let refusal = |why| {
                Error::one_line([b"ERR Error in ACL SETUSER modifier '", &rule[..], b"': ", why].concat())
            };
            user.apply(&rule, false).map_err(|why| refusal(why.as_bytes()))?;
        }
        user.selectors.iter_mut().for_each(Selector::settle);
        if user.rules().iter().map(|rule| rule.len() + 1).sum::<usize>() > RULES_BYTES {
            return Err(too_long());
        }
        Ok(user.after(self, now_ms))
    }

    /// This user as the successor of another one with its name.
    pub fn after(self, old: &User, now_ms: u64) -> User {
        User {
            credentials_ms: if self.credentials == old.credentials { old.credentials_ms } else { now_ms },
            ..self
        }
    }

    /// The user that the cluster has stored. Rules about commands that this version does not know have nothing to decide. Any other rule that
    /// it cannot read leaves a user who may do nothing.
    pub fn from_stored(catalog: &'static Catalog, name: &str, stored: &StoredUser) -> User {
        let mut user = User::new(catalog, &to_bytes(name));
        if stored.rules.iter().any(|rule| user.apply(&to_bytes(rule), true).is_err()) {
            user = User::new(catalog, &user.name);
        }
        user.selectors.iter_mut().for_each(Selector::settle);
        User { credentials_ms: stored.credentials_ms, ..user }
    }

    /// The commands that its rules refer to.
    pub fn catalog(&self) -> &'static Catalog {
        self.selectors[0].catalog
    }

    pub fn stored(&self) -> StoredUser {
        StoredUser {
            rules: self.rules().iter().map(|rule| to_text(rule)).collect(),
            credentials_ms: self.credentials_ms,
        }
    }

    /// The stored form without password hashes, for the user's own proxy.
    pub fn without_hashes(&self) -> StoredUser {
        let mut stored = self.stored();
        stored.rules.retain(|rule| !rule.starts_with('#'));
        stored
    }

    fn apply(&mut self, rule: &[u8], skips_unknown: bool) -> Result<(), &'static str> {
        let apply_to = |selector: &mut Selector, rule: &[u8]| match selector.apply(rule) {
            Err(UNKNOWN_NAME) if skips_unknown && !rule.starts_with(b"-@") => Ok(()),
            outcome => outcome,
        };
        let catalog = self.catalog();
        let credentials = &mut self.credentials;
        match (rule.to_ascii_lowercase().as_slice(), rule) {
            (b"", _) => {}
            (b"on", _) => credentials.is_on = true,
            (b"off", _) => credentials.is_on = false,
            (b"nopass", _) => (credentials.takes_any_password, credentials.passwords) = (true, Vec::new()),
            (b"resetpass", _) => {
                (credentials.takes_any_password, credentials.passwords) = (false, Vec::new())
            }
            (b"sanitize-payload", _) => self.sanitize = Some("sanitize-payload"),
            (b"skip-sanitize-payload", _) => self.sanitize = Some("skip-sanitize-payload"),
            (b"clearselectors", _) => self.selectors.truncate(1),
            (b"reset", _) => {
                *self = User { sanitize: Some("sanitize-payload"), ..User::new(catalog, &self.name) }
            }
            (_, [b'>', password @ ..]) => credentials.add(Hash::of(password)),
            (_, [b'#', digits @ ..]) => credentials.add(Hash::parse(digits)?),
            (_, [b'<', password @ ..]) => credentials.remove(Hash::of(password))?,
            (_, [b'!', digits @ ..]) => credentials.remove(Hash::parse(digits)?)?,
            (_, [b'(', .., b')']) if self.selectors.len() > SELECTORS => return Err(TOO_MANY_SELECTORS),
            (_, [b'(', inner @ .., b')']) => {
                let mut selector = Selector::new(catalog);
                let mut rules = inner.split(u8::is_ascii_whitespace).filter(|rule| !rule.is_empty());
                rules.try_for_each(|rule| apply_to(&mut selector, rule))?;
                self.selectors.push(selector);
            }
            _ => apply_to(self.selectors.first_mut().ok_or(SYNTAX)?, rule)?,
        }
        Ok(())
    }

    /// Whether a client logs in with this password; `None` for a client that gives none.
    pub fn admits(&self, password: Option<&Hash>) -> bool {
        let Credentials { is_on, takes_any_password, passwords } = &self.credentials;
        *is_on
            && (*takes_any_password
                || password.is_some_and(|given| passwords.iter().any(|own| own.matches(given))))
    }

    /// Whether it has `nopass`.
    pub fn takes_any_password(&self) -> bool {
        self.credentials.takes_any_password
    }

    pub fn has_password(&self, password: &[u8]) -> bool {
        self.credentials.passwords.contains(&Hash::of(password))
    }

    /// Whether its requests need a check.
    pub fn is_restricted(&self) -> bool {
        !self.selectors.iter().any(Selector::allows_everything)
    }

    /// Whether it may read every key of every database.
    pub fn reads_all_keys(&self) -> bool {
        let reads_all = |db| self.selectors.iter().any(|it| it.reads_all_keys() && it.databases.contains(db));
        (0..DATABASES).all(reads_all)
    }

    pub fn may_read(&self, db: u16, key: &[u8]) -> bool {
        self.selectors.iter().any(|selector| selector.may_read(db, key))
    }

    /// Whether any of its selectors has a database.
    pub fn has_database(&self, db: u16) -> bool {
        self.selectors.iter().any(|selector| selector.databases.contains(db))
    }

    /// Whether the verdict on a request can depend on the selected database.
    pub fn names_databases(&self) -> bool {
        self.selectors.iter().any(|selector| selector.databases != Databases::All)
    }

    /// The keys that a request may find by itself: those of the selectors that allow its command.
    pub(crate) fn readable_keys(self: Arc<Self>, db: u16, args: Args<'_>) -> Readable {
        let command = args.first().and_then(|name| self.catalog().lookup(name));
        let allows =
            |index: &usize| command.is_some_and(|row| self.selectors[*index].check(row, db, args).is_ok());
        let allowing: Vec<usize> = (0..self.selectors.len()).filter(allows).collect();
        Rc::new(move |key| allowing.iter().any(|index| self.selectors[*index].may_read(db, key)))
    }

    /// Its name and its rules, for a server that runs commands of its client.
    pub fn forwarded(&self) -> Vec<String> {
        [vec![to_text(&self.name)], self.stored().rules].concat()
    }

    pub(crate) fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.selectors.iter().any(|selector| selector.allows_channel(name, is_pattern))
    }

    /// Whether it may ask a Sentinel for a master, and therefore receive all events of the Sentinel port.
    pub(crate) fn may_discover_masters(&self) -> bool {
        ["sentinel|get-master-addr-by-name", "sentinel|master", "sentinel|masters"]
            .iter()
            .filter_map(|name| self.catalog().find(name.as_bytes()))
            .any(|command| self.check(command, 0, &[]).is_ok())
    }

    /// Whether it certainly has all channels of another user.
    pub(crate) fn has_channels_of(&self, other: &User) -> bool {
        other.selectors.iter().all(|theirs| self.selectors.iter().any(|own| own.has_channels_of(theirs)))
    }

    /// Checks a request in a database, with the [row that it names](super::named). One selector must allow all of it. Otherwise the denial is that of the
    /// selector that came farthest.
    pub fn check(&self, command: &Command, db: u16, args: Args<'_>) -> Result<(), Denial> {
        let mut farthest = Denial::Database(None);
        for selector in &self.selectors {
            match selector.check(command, db, args) {
                Ok(()) => return Ok(()),
                Err(denial) => farthest = farthest.max(denial),
            }
        }
        Err(farthest)
    }

    fn flags(&self) -> impl Iterator<Item = &'static str> + use<> {
        let Credentials { is_on, takes_any_password, .. } = self.credentials;
        [Some(if is_on { "on" } else { "off" }), takes_any_password.then_some("nopass"), self.sanitize]
            .into_iter()
            .flatten()
    }

    /// The rules that make this user of a new one.
    fn rules(&self) -> Vec<Vec<u8>> {
        let passwords = self.credentials.passwords.iter().map(|hash| [b"#", &hash.0[..]].concat());
        let further = self.selectors[1..]
            .iter()
            .map(|selector| [b"(", &selector.rules().join(&b' ')[..], b")"].concat());
        self.flags().map(Vec::from).chain(passwords).chain(self.selectors[0].rules()).chain(further).collect()
    }

    /// The user with the default flag that Redis 8.6 shows. It is not stored, because that would change the
    /// digest of an unchanged ACL file.
    pub fn shown(&self) -> User {
        User { sanitize: self.sanitize.or(Some("sanitize-payload")), ..self.clone() }
    }

    /// Its line in ACL LIST and in a file.
    pub fn line(&self) -> Vec<u8> {
        [vec![b"user".to_vec(), self.name.clone()], self.rules()].concat().join(&b' ')
    }

    /// The reply of ACL GETUSER: that of Redis, with Valkey's field `databases` if a rule names any.
    pub fn describe(&self, out: &mut dyn Sink) {
        let fields = 3 + usize::from(self.names_databases());
        let describe = |selector: &Selector, out: &mut dyn Sink| {
            let parts = [
                ("commands", selector.command_rules()),
                ("keys", selector.key_rules()),
                ("channels", selector.channel_rules()),
                ("databases", selector.databases.shown()),
            ];
            for (name, rules) in parts.into_iter().take(fields) {
                out.bulk(name.as_bytes());
                out.bulk(&rules.join(&b' '));
            }
        };
        out.map(3 + fields);
        out.bulk(b"flags");
        out.set(self.flags().count());
        self.flags().for_each(|flag| out.bulk(flag.as_bytes()));
        out.bulk(b"passwords");
        out.array(self.credentials.passwords.len());
        self.credentials.passwords.iter().for_each(|hash| out.bulk(&hash.0));
        describe(&self.selectors[0], out);
        out.bulk(b"selectors");
        out.array(self.selectors.len() - 1);
        for selector in &self.selectors[1..] {
            out.map(fields);
            describe(selector, out);
        }
    }
}

impl Credentials {
    fn add(&mut self, hash: Hash) {
        self.takes_any_password = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    fn remove(&mut self, hash: Hash) -> Result<(), &'static str> {
        let at = self.passwords.iter().position(|own| *own == hash).ok_or(NO_SUCH_PASSWORD)?;
        self.passwords.remove(at);
        Ok(())
    }
}

/// The rules, with the arguments between a pair of parentheses as one.
fn joined(rules: Args<'_>) -> Result<Vec<Vec<u8>>, Error> {
    let (mut all, mut rest) = (Vec::new(), rules);
    while let Some(first) = rest.first() {
        let last = match first.starts_with(b"(") {
            true => rest.iter().position(|rule| rule.ends_with(b")")),
            false => Some(0),
        };
        let unmatched =
            || Error::quoting("ERR Unmatched parenthesis in acl selector starting at '", first, "'.");
        let (rule, more) = rest.split_at(last.ok_or_else(unmatched)? + 1);
        all.push(rule.join(&b' '));
        rest = more;
    }
    Ok(all)
}

/// Bytes in the form of [`StoredUsers`](kvorum_cluster::StoredUsers).
pub fn to_text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

pub(crate) fn to_bytes(text: &str) -> Vec<u8> {
    text.chars().map(|letter| letter as u8).collect()
}
