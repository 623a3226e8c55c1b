//! A selector: commands, with the databases, keys and channels that they may use. A user has one, and may have more in parentheses.

use super::absent;
use super::catalog::{self, Catalog};
use super::databases::Databases;
use kvorum_keyspace::command::{ACL_CATEGORIES, Begin, Find, KeySpec};
use kvorum_keyspace::{Args, Command, Flags, glob};

pub(super) const SYNTAX: &str = "Syntax error";
pub(super) const UNKNOWN_NAME: &str = "Unknown command or category name in ACL";
const FIRST_ARGUMENT: &str = "Allowing first-arg of a subcommand is not supported";
const AFTER_ALL_KEYS: &str = "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. \
    Try 'resetkeys' to start with an empty list of patterns";
const AFTER_ALL_CHANNELS: &str = "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any \
    effect. Try 'resetchannels' to start with an empty list of channels";

/// The rights on a key.
const READ: u8 = 1;
const WRITE: u8 = 2;

/// Why a request is refused, in the order in which it is checked. The numbers are indexes of arguments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Denial {
    /// The database in an argument, or else the selected one.
    Database(Option<usize>),
    Command,
    Key(usize),
    Channel(usize),
    /// This option of SORT reads keys that the request does not name.
    Sort(&'static str),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Selector {
    pub(super) catalog: &'static Catalog,
    /// Whether the rules on commands begin with `+@all` or with `-@all`.
    begins_with_all: bool,
    /// The rules on commands in their order, in lower case. A later one wins.
    commands: Vec<(bool, Target)>,
    /// For each entry of the catalog, the verdict of these rules.
    allowed: Vec<bool>,
    /// Commands that are allowed only with this first argument.
    first_arguments: Vec<(&'static str, Vec<u8>)>,
    keys: Patterns,
    channels: Patterns,
    pub(super) databases: Databases,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Target {
    /// The bit of a category.
    Category(u32),
    /// A category without commands in this version.
    AbsentCategory(&'static str),
    /// A command with its subcommands, or one subcommand.
    Command(&'static str),
    FirstArgument(&'static str, Vec<u8>),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Patterns {
    is_all: bool,
    list: Vec<(Vec<u8>, u8)>,
}

impl Patterns {
    fn all() -> Patterns {
        Patterns { is_all: true, list: Vec::new() }
    }

    fn add(&mut self, pattern: &[u8], rights: u8) -> Result<(), &'static str> {
        if has_blank(pattern) {
            return Err(SYNTAX);
        }
        match self.list.iter_mut().find(|(known, _)| known == pattern) {
            Some((_, known)) => *known |= rights,
            None => self.list.push((pattern.to_vec(), rights)),
        }
        Ok(())
    }

    fn allow(&self, name: &[u8], needed: impl Fn() -> u8) -> bool {
        let suffices = |rights: u8| rights == READ | WRITE || needed() & !rights == 0;
        self.is_all
            || self
                .list
                .iter()
                .any(|(pattern, rights)| suffices(*rights) && glob::matches(pattern, name, false))
    }
}

/// Whether a text has a byte that would split it in ACL LIST, or end it.
pub(super) fn has_blank(text: &[u8]) -> bool {
    text.iter().any(|byte| matches!(byte, 0 | b' ' | b'\t'..=b'\r'))
}

impl Selector {
    /// A selector without permissions.
    pub(super) fn new(catalog: &'static Catalog) -> Selector {
        Selector {
            catalog,
            begins_with_all: false,
            commands: Vec::new(),
            allowed: Vec::new(),
            first_arguments: Vec::new(),
            keys: Patterns::default(),
            channels: Patterns::default(),
            databases: Databases::All,
        }
    }

    /// Applies a rule, or returns Redis's error text. [`settle`](Self::settle) must follow the last one.
    pub(super) fn apply(&mut self, rule: &[u8]) -> Result<(), &'static str> {
        match (rule.to_ascii_lowercase().as_slice(), rule) {
            (b"allkeys" | b"~*", _) => self.keys = Patterns::all(),
            (b"alldbs", _) => self.databases = Databases::All,
            (b"resetdbs", _) => self.databases = Databases::Only([].into()),
            ([b'd', b'b', b'=', list @ ..], _) => self.databases = Databases::parse(list)?,
            (b"resetkeys", _) => self.keys = Patterns::default(),
            (b"allchannels" | b"&*", _) => self.channels = Patterns::all(),
            (b"resetchannels", _) => self.channels = Patterns::default(),
            (b"allcommands" | b"+@all", _) => (self.begins_with_all, self.commands) = (true, Vec::new()),
            (b"nocommands" | b"-@all", _) => (self.begins_with_all, self.commands) = (false, Vec::new()),
            (_, [b'~' | b'%', ..]) if self.keys.is_all => return Err(AFTER_ALL_KEYS),
            (_, [b'~', pattern @ ..]) => self.keys.add(pattern, READ | WRITE)?,
            (lower, [b'%', rest @ ..]) => {
                let tilde = rest.iter().position(|byte| *byte == b'~').unwrap_or(rest.len());
                if tilde == 0 {
                    return Err(SYNTAX);
                }
                let rights = lower[1..=tilde].iter().try_fold(0, |rights, letter| match letter {
                    b'r' => Ok(rights | READ),
                    b'w' => Ok(rights | WRITE),
                    _ => Err(SYNTAX),
                })?;
                self.keys.add(rest.get(tilde + 1..).unwrap_or_default(), rights)?;
            }
            (_, [b'&', ..]) if self.channels.is_all => return Err(AFTER_ALL_CHANNELS),
            (_, [b'&', pattern @ ..]) => self.channels.add(pattern, READ | WRITE)?,
            ([sign @ (b'+' | b'-'), name @ ..], _) => {
                let (allows, target) = (*sign == b'+', Target::parse(self.catalog, name, *sign == b'+')?);
                self.commands.retain(|(_, earlier)| !target.replaces(earlier));
                self.commands.push((allows, target));
            }
            _ => return Err(SYNTAX),
        }
        Ok(())
    }

    /// Works out the verdict for each command.
    pub(super) fn settle(&mut self) {
        let entries = self.catalog.entries();
        (self.allowed, self.first_arguments) = (vec![self.begins_with_all; entries.len()], Vec::new());
        for (allows, target) in &self.commands {
            if let Target::FirstArgument(name, argument) = target {
                self.first_arguments.push((name, argument.clone()));
            }
            for (entry, allowed) in
                entries.iter().zip(&mut self.allowed).filter(|(entry, _)| target.covers(entry))
            {
                *allowed = *allows;
                self.first_arguments.retain(|(name, _)| *name != entry.command.name);
            }
        }
    }

    pub(super) fn allows_everything(&self) -> bool {
        self.begins_with_all
            && self.commands.iter().all(|(allows, _)| *allows)
            && self.keys.is_all
            && self.channels.is_all
            && self.databases == Databases::All
    }

    /// Whether it may read every key.
    pub(super) fn reads_all_keys(&self) -> bool {
        self.keys.is_all
            || self.keys.list.iter().any(|(pattern, rights)| pattern == b"*" && rights & READ != 0)
    }

    pub(super) fn may_read(&self, db: u16, key: &[u8]) -> bool {
        self.databases.contains(db) && self.keys.allow(key, || READ)
    }

    /// A pattern is allowed only if it is one of the selector's, letter for letter.
    pub(super) fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        match is_pattern {
            true => self.channels.is_all || self.channels.list.iter().any(|(pattern, _)| pattern == name),
            false => self.channels.allow(name, || READ),
        }
    }

    pub(super) fn has_channels_of(&self, other: &Selector) -> bool {
        self.channels.is_all || self.channels == other.channels
    }

    /// Checks a request in a database, with the [row that it names](catalog::named).
    pub(super) fn check(&self, command: &Command, db: u16, args: Args<'_>) -> Result<(), Denial> {
        self.databases.check(command, db, args)?;
        let by_argument = |(name, argument): &(&str, Vec<u8>)| {
            *name == command.name && args.get(1).is_some_and(|first| first.eq_ignore_ascii_case(argument))
        };
        let is_allowed = self.catalog.index(command).is_some_and(|index| self.allowed[index])
            || command.flags.has(Flags::NO_AUTH)
            || self.first_arguments.iter().any(by_argument);
        if !is_allowed {
            return Err(Denial::Command);
        }
        if command.flags.has(Flags::PUBSUB) {
            let mut channels = match command.flags {
                flags if flags.has(Flags::PUBLISHES) => 1..args.len().min(2),
                flags if flags.has(Flags::SUBSCRIBES) => 1..args.len(),
                _ => 0..0,
            };
            let denied =
                channels.find(|&index| !self.allows_channel(args[index], command.flags.has(Flags::PATTERNS)));
            return denied.map_or(Ok(()), |index| Err(Denial::Channel(index)));
        }
        if self.keys.is_all || command.routes_without_keys() || has_wrong_count(command, args) {
            return Ok(());
        }
        let is_denied =
            |&(index, access): &(usize, &str)| !self.keys.allow(args[index], || rights_for(access));
        if let Some((index, _)) =
            command.accesses(args).find(is_denied).or_else(|| repeated_keys(command, args).find(is_denied))
        {
            return Err(Denial::Key(index));
        }
        if !command.flags.has(Flags::SORTS) || self.reads_all_keys() {
            return Ok(());
        }
        pattern_option(args).map_or(Ok(()), |option| Err(Denial::Sort(option)))
    }

    /// The rules on commands, as ACL GETUSER shows them.
    pub(super) fn command_rules(&self) -> Vec<Vec<u8>> {
        let sign = |allows: bool| if allows { b"+" } else { b"-" }.as_slice();
        let rules = self.commands.iter().map(|(allows, target)| match target {
            Target::Category(bit) => {
                [sign(*allows), b"@", ACL_CATEGORIES[bit.ilog2() as usize].as_bytes()].concat()
            }
            Target::AbsentCategory(name) => [sign(*allows), b"@", name.as_bytes()].concat(),
            Target::Command(name) => [sign(*allows), name.as_bytes()].concat(),
            Target::FirstArgument(name, argument) => [b"+", name.as_bytes(), b"|", argument].concat(),
        });
        std::iter::once([sign(self.begins_with_all), b"@all"].concat()).chain(rules).collect()
    }

    pub(super) fn key_rules(&self) -> Vec<Vec<u8>> {
        let rules = self.keys.list.iter().map(|(pattern, rights)| match *rights {
            READ => [b"%R~", &pattern[..]].concat(),
            WRITE => [b"%W~", &pattern[..]].concat(),
            _ => [b"~", &pattern[..]].concat(),
        });
        rules.chain(self.keys.is_all.then(|| b"~*".to_vec())).collect()
    }

    pub(super) fn channel_rules(&self) -> Vec<Vec<u8>> {
        let rules = self.channels.list.iter().map(|(pattern, _)| [b"&", &pattern[..]].concat());
        rules.chain(self.channels.is_all.then(|| b"&*".to_vec())).collect()
    }

    /// The rules that make this selector of a new one.
    pub(super) fn rules(&self) -> Vec<Vec<u8>> {
        let reset = if self.channels.is_all { Vec::new() } else { vec![b"resetchannels".to_vec()] };
        // `~*` in a list would stand for all keys, after which no pattern may follow.
        let keys = self
            .key_rules()
            .into_iter()
            .map(|rule| if rule == b"~*" && !self.keys.is_all { b"%RW~*".to_vec() } else { rule });
        let databases = self.databases.rule().into_iter().collect();
        [keys.collect(), reset, self.channel_rules(), databases, self.command_rules()].concat()
    }
}

impl Target {
    fn parse(catalog: &Catalog, name: &[u8], allows: bool) -> Result<Target, &'static str> {
        if let Some(category) = name.strip_prefix(b"@") {
            let known = catalog::category(category).map(Target::Category);
            return known
                .or_else(|| absent::category(category).map(Target::AbsentCategory))
                .ok_or(UNKNOWN_NAME);
        }
        let find =
            |name: &[u8]| catalog.find(name).map(|command| command.name).or_else(|| absent::command(name));
        if let Some(command) = find(name) {
            return Ok(Target::Command(command));
        }
        let bar = name.iter().rposition(|byte| *byte == b'|').filter(|_| allows).ok_or(UNKNOWN_NAME)?;
        let is_container = catalog.find(&name[..bar]).is_some_and(|it| !it.shown_subcommands().is_empty());
        match (find(&name[..bar]).ok_or(UNKNOWN_NAME)?, &name[bar + 1..]) {
            (command, _) if command.contains('|') => Err(FIRST_ARGUMENT),
            (_, argument) if argument.is_empty() || has_blank(argument) => Err(SYNTAX),
            _ if is_container => Err(UNKNOWN_NAME),
            (command, argument) => Ok(Target::FirstArgument(command, argument.to_vec())),
        }
    }

    fn covers(&self, entry: &catalog::Entry) -> bool {
        match self {
            Target::Category(bit) => entry.categories & bit != 0,
            Target::Command(name) => is_within(entry.command.name, name),
            Target::AbsentCategory(_) | Target::FirstArgument(..) => false,
        }
    }

    /// Whether an earlier rule has no effect after this one.
    fn replaces(&self, earlier: &Target) -> bool {
        match (self, earlier) {
            (Target::Command(name), Target::Command(other) | Target::FirstArgument(other, _)) => {
                is_within(other, name)
            }
            _ => self == earlier,
        }
    }
}

/// Whether a full name is that of a command, or of one of its subcommands.
fn is_within(name: &str, command: &str) -> bool {
    name.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
}

/// The rights that the accesses of a key specification need.
fn rights_for(access: &str) -> u8 {
    let rights = access.split(' ').map(|word| match word {
        "access" => READ,
        "insert" | "update" | "delete" => WRITE,
        _ => 0,
    });
    rights.fold(0, |all, right| all | right)
}

/// Whether the request fails because of its number of keys, before it touches one. As in Redis, the client then gets that error.
fn has_wrong_count(command: &Command, args: Args<'_>) -> bool {
    let is_wrong =
        |spec: &KeySpec| matches!(spec.find, Find::Count { .. }) && spec.find(args).next().is_none();
    !command.flags.has(Flags::NO_MANDATORY_KEYS) && command.keys.iter().any(is_wrong)
}

/// The keys behind every occurrence of an option such as STORE. A specification finds the first one, and the command uses the last.
fn repeated_keys<'a>(
    command: &'a Command,
    args: Args<'a>,
) -> impl Iterator<Item = (usize, &'static str)> + 'a {
    let options = command.keys.iter().filter_map(|spec| match (spec.begin, spec.find) {
        (Begin::Keyword { word, from }, Find::Range { last: 0, .. }) => {
            Some((word, usize::try_from(from).ok()?, spec.access))
        }
        _ => None,
    });
    options.flat_map(move |(word, from, access)| {
        (from + 1..args.len())
            .filter(move |index| args[index - 1].eq_ignore_ascii_case(word.as_bytes()))
            .map(move |index| (index, access))
    })
}

/// The first option of SORT that has a pattern of keys. As in Redis, every GET counts.
fn pattern_option(args: Args<'_>) -> Option<&'static str> {
    let mut rest = args.get(2..)?;
    loop {
        rest = match (rest.first()?.to_ascii_lowercase().as_slice(), rest) {
            (b"by", [_, pattern, ..]) if pattern.contains(&b'*') => return Some("BY"),
            (b"get", [_, _, ..]) => return Some("GET"),
            (b"by" | b"store", [_, _, more @ ..]) | (b"limit", [_, _, _, more @ ..]) => more,
            _ => &rest[1..],
        };
    }
}
