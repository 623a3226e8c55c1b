//! Golden scripts: command lines with the replies that a server must give.
//!
//! ```text
//! # A comment; the first one describes the purpose of the script.
//! > SET k "a value\r\n"        a command line; words may be quoted, with \n \r \t \\ \" \xHH inside
//! OK                           its reply in the notation of redis-cli, up to an empty line or the next command
//! b> GET k                     the same on another connection, which is opened when it is first named
//! b<                           the next reply on that connection, without a command
//! > CLIENT KILL ID <b>         a command with the number that CLIENT ID returns on that connection
//!
//! @clock +1000                 advances the time by this many milliseconds
//! @closed b                    the server closes that connection (`@closed` alone: the script's first connection)
//! @silent b                    the server sends nothing on that connection
//! @blocked b                   waits until CLIENT LIST shows that connection as blocked
//! @resp2                       the script does not work on a connection that was switched to RESP3 before
//! @standalone <reason>         the script is not played in a pinned database
//! ```
//!
//! These lines apply to the next command or reply:
//!
//! ```text
//! @send                        only sends the command; its reply, if there is one, is read by `<`
//! @raw                         sends the command's only word as it is, not as a request
//! @unordered                   ignores the order inside the reply's arrays
//! @like                        `*` in the expected text stands for any text
//! @range 90 100                the reply is an integer from 90 to 100; the script has no expected text
//! @member                      the reply is one of the expected lines
//! @x86                         compares the reply with Redis only on x86-64, whose `long double` Kvorum has
//! @differs <id>                does not compare the reply with Redis; docs/reference/compatibility.md has the reason with this name
//! @cached                      through an endpoint or proxy, which may reply from a cache, repeats until the reply fits
//! @except proxy: <reason>      accepts any reply through a proxy; `endpoint` also covers the servers' endpoints
//! @except pinned: <reason>     accepts any reply in a pinned database
//! ```
//!
//! Expected TTLs and idle times assume that only `@clock` advances the time. On a real clock, they may differ by the
//! time that the script's commands have taken.
//!
//! The text of a reply is the same in RESP2 and RESP3. The types of RESP3 replies are compared with a real Redis ([`Played`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::client::blocking::Plain;
use crate::client::connection::encode;
use crate::client::reply::Reply;
use crate::cluster::proxy::Via;
use crate::os::binary::workspace;
use crate::wait;

/// The name of the connection that a script begins with.
const OWN: &str = "";
/// Time without data after which a connection counts as silent.
const SILENCE: Duration = Duration::from_millis(100);

/// A script.
#[derive(Clone, Debug)]
pub struct Script {
    /// `family/behaviour`.
    pub name: String,
    text: String,
    steps: Vec<Step>,
    resp2_only: bool,
    needs_standalone: bool,
    /// Each connection begins in the pinned database 1.
    is_pinned: bool,
    /// It is played through an endpoint or a proxy.
    is_indirect: bool,
}

#[derive(Clone, Debug)]
enum Step {
    Exchange(Exchange),
    Clock(u64),
    Closed(String),
    Silent(String),
    Blocked(String),
}

#[derive(Clone, Debug)]
struct Exchange {
    /// Line of the command, counted from 0.
    line: usize,
    connection: String,
    /// `None`: only waits for a reply.
    command: Option<Vec<Vec<u8>>>,
    raw: bool,
    /// Whether to wait for a reply.
    replies: bool,
    expected: Vec<String>,
    rule: Rule,
    differs: bool,
    except: Option<Via>,
    except_pinned: bool,
    is_cached: bool,
}

/// How a reply is compared with the expected text.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Rule {
    Equal,
    Unordered,
    Like,
    Range(i64, i64),
    Member,
}

/// A server or keyspace that runs the commands of a script.
pub trait Subject {
    /// Runs a command on the connection with this name.
    ///
    /// # Errors
    /// When there is no reply.
    fn call(&mut self, connection: &str, argv: &[Vec<u8>]) -> Result<Reply>;
    /// Advances the time.
    fn sleep(&mut self, ms: u64);
    /// Whether time also passes while commands run.
    fn has_real_clock(&self) -> bool {
        true
    }
    /// Sends bytes as they are.
    ///
    /// # Errors
    /// When the subject has no connections, or this one is broken.
    fn send(&mut self, _connection: &str, _bytes: &[u8]) -> Result<()> {
        bail!("there are no connections here")
    }
    /// Waits for a reply.
    ///
    /// # Errors
    /// When the subject has no connections, or no reply arrives.
    fn receive(&mut self, _connection: &str) -> Result<Reply> {
        bail!("there are no connections here")
    }
    /// Checks that the server closes the connection and sends nothing before that.
    ///
    /// # Errors
    /// When the server does not do that.
    fn closed(&mut self, _connection: &str) -> Result<()> {
        bail!("there are no connections here")
    }
    /// Checks that the server sends nothing.
    ///
    /// # Errors
    /// When the server sends something.
    fn silent(&mut self, _connection: &str) -> Result<()> {
        bail!("there are no connections here")
    }

    /// Waits until the server has blocked the connection with this ID.
    ///
    /// # Errors
    /// When it does not.
    fn blocked(&mut self, _id: i64) -> Result<()> {
        bail!("there are no connections here")
    }
}

/// The result of playing a script.
#[derive(Debug, Default)]
pub struct Played {
    /// Replies that differ from the expected ones, and other errors.
    pub faults: Vec<String>,
    /// The script with the actual replies.
    pub updated: String,
    /// The replies with their lines, for [`Played::differences`].
    replies: Vec<(usize, Reply)>,
}

impl Script {
    /// Parses a script.
    ///
    /// # Errors
    /// With the invalid line.
    pub fn parse(name: &str, text: &str) -> Result<Script> {
        ensure!(text.starts_with("# "), "{name} does not open with a comment on its purpose");
        let reasons = reasons()?;
        let mut script = Script {
            name: name.to_owned(),
            text: text.to_owned(),
            steps: Vec::new(),
            resp2_only: false,
            needs_standalone: false,
            is_pinned: false,
            is_indirect: false,
        };
        let (mut raw, mut replies, mut rule, mut differs) = (false, true, Rule::Equal, false);
        let mut except = None;
        let mut except_pinned = false;
        let mut is_cached = false;
        let mut lines = text.lines().enumerate().peekable();
        while let Some((line, content)) = lines.next() {
            let at = || format!("{name}:{}: {content}", line + 1);
            if let Some(directive) = content.strip_prefix('@') {
                let (word, rest) = directive.split_once(' ').unwrap_or((directive, ""));
                match (word, rest) {
                    ("clock", _) => {
                        let ms = rest.strip_prefix('+').and_then(|ms| ms.parse().ok()).with_context(at)?;
                        script.steps.push(Step::Clock(ms));
                    }
                    ("closed", _) => script.steps.push(Step::Closed(rest.to_owned())),
                    ("silent", _) => script.steps.push(Step::Silent(rest.to_owned())),
                    ("blocked", _) => script.steps.push(Step::Blocked(rest.to_owned())),
                    ("resp2", "") => script.resp2_only = true,
                    ("standalone", _) if !rest.is_empty() => script.needs_standalone = true,
                    ("send", "") => replies = false,
                    ("cached", "") => is_cached = true,
                    ("raw", "") => raw = true,
                    ("unordered", "") => rule = Rule::Unordered,
                    ("like", "") => rule = Rule::Like,
                    ("member", "") => rule = Rule::Member,
                    ("range", _) => {
                        let (low, high) = rest.split_once(' ').with_context(at)?;
                        rule = Rule::Range(low.parse().with_context(at)?, high.parse().with_context(at)?);
                    }
                    ("x86", "") => differs |= !cfg!(target_arch = "x86_64"),
                    ("except", _) if rest.starts_with("endpoint: ") => except = Some(Via::Endpoint),
                    ("except", _) if rest.starts_with("proxy: ") => except = Some(Via::Proxy),
                    ("except", _) if rest.starts_with("pinned: ") => except_pinned = true,
                    ("differs", _) => {
                        let id = rest.split([' ', ':']).next().unwrap_or_default();
                        ensure!(
                            reasons.contains_key(id),
                            "{}: docs/reference/compatibility.md knows no {id:?}",
                            at()
                        );
                        differs = true;
                    }
                    _ => bail!("{}: no such directive", at()),
                }
            } else if let Some((connection, command)) = command_of(content) {
                let mut expected = Vec::new();
                while let Some((_, reply)) = lines.next_if(|(_, next)| {
                    !next.is_empty() && !next.starts_with('@') && command_of(next).is_none()
                }) {
                    expected.push(reply.to_owned());
                }
                let command = command.map(words).transpose().with_context(at)?;
                ensure!(replies || command.is_some(), "{}: nothing to send", at());
                ensure!(!raw || command.as_ref().is_some_and(|c| c.len() == 1), "{}: one word", at());
                script.steps.push(Step::Exchange(Exchange {
                    line,
                    connection: connection.to_owned(),
                    command,
                    raw: std::mem::take(&mut raw),
                    replies: std::mem::replace(&mut replies, true),
                    expected,
                    rule: std::mem::replace(&mut rule, Rule::Equal),
                    differs: std::mem::take(&mut differs),
                    except: except.take(),
                    except_pinned: std::mem::take(&mut except_pinned),
                    is_cached: std::mem::take(&mut is_cached),
                }));
            } else {
                ensure!(content.is_empty() || content.starts_with('#'), at());
            }
        }
        Ok(script)
    }

    /// All scripts below a folder, including its subfolders, sorted by name.
    ///
    /// # Errors
    /// When one cannot be read.
    pub fn all(root: &Path) -> Result<Vec<Script>> {
        let mut scripts = Vec::new();
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(&folder).with_context(|| format!("{}", folder.display()))? {
                let path = entry?.path();
                if path.is_dir() {
                    folders.push(path);
                    continue;
                }
                let name = path.strip_prefix(root).expect("it lies below").display().to_string();
                let text = std::fs::read_to_string(&path).with_context(|| name.clone())?;
                scripts.push(Script::parse(&name, &text)?);
            }
        }
        scripts.sort_by(|a, b| a.name.cmp(&b.name));
        ensure!(!scripts.is_empty(), "no script below {}", root.display());
        Ok(scripts)
    }

    /// The requests of all its connections, as they are sent.
    pub fn request_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for step in &self.steps {
            if let Step::Exchange(Exchange { command: Some(words), raw, .. }) = step {
                bytes.extend(if *raw { words.concat() } else { encode(words) });
            }
        }
        bytes
    }

    /// Whether the script does not work on connections that were switched to RESP3 before.
    pub fn is_resp2_only(&self) -> bool {
        self.resp2_only
    }

    /// The script without the expectations that `@except` lifts for an endpoint or a proxy.
    fn through(&self, via: Via) -> Script {
        let mut script = Script { is_indirect: true, ..self.clone() };
        for step in &mut script.steps {
            if let Step::Exchange(exchange) = step
                && (exchange.except.is_some_and(|except| except == via || except == Via::Endpoint)
                    || exchange.except_pinned && self.is_pinned)
            {
                exchange.rule = Rule::Like;
                exchange.expected = vec!["*".to_owned()];
                exchange.differs = true;
            }
        }
        script
    }

    /// The script with database 1 in the place of database 0.
    fn pinned(&self) -> Result<Script> {
        // Each shard would send an invalidation for FLUSHALL.
        let mut text = self.text.replace("> FLUSHALL", "> FLUSHDB");
        for name in ["@0__", " db=0", " [0 ", "db0", "SELECT 0"] {
            text = text.replace(name, &name.replace('0', "1"));
        }
        Ok(Script { is_pinned: true, ..Script::parse(&self.name, &text)? })
    }

    /// Plays the script. `oracle` says whether the subject is Redis itself; then `@differs` replies are not compared.
    pub fn play(&self, subject: &mut impl Subject, oracle: bool) -> Played {
        let mut played = Played::default();
        let mut replies: BTreeMap<usize, String> = BTreeMap::new();
        // A blocked connection cannot tell its ID, and one to a unix socket has no address of its own.
        let mut ids = BTreeMap::new();
        for step in &self.steps {
            if let Step::Blocked(connection) = step {
                ids.entry(connection).or_insert_with(|| client_id(connection, subject).ok());
            }
        }
        // Each `@clock` moves this forward, so the time since then is what the script does not expect.
        let mut scripted_now = Instant::now();
        for step in &self.steps {
            let result = match step {
                Step::Clock(ms) => {
                    scripted_now += Duration::from_millis(*ms);
                    subject.sleep(*ms);
                    Ok(())
                }
                Step::Closed(connection) => {
                    subject.closed(connection).with_context(|| format!("@closed {connection}"))
                }
                Step::Blocked(connection) => {
                    let id = ids[connection].context("CLIENT ID failed");
                    id.and_then(|id| subject.blocked(id)).with_context(|| format!("@blocked {connection}"))
                }
                Step::Silent(connection) => {
                    subject.silent(connection).with_context(|| format!("@silent {connection}"))
                }
                Step::Exchange(exchange) => self.exchange(exchange, subject).map(|reply| {
                    let Some(mut reply) = reply else { return };
                    if subject.has_real_clock() {
                        reply = exchange.without_delay(reply, scripted_now.elapsed());
                    }
                    let (reply, text) = match exchange.rule {
                        // The map is sorted again after flattening, because the flat form has another order.
                        Rule::Unordered => (reply.clone().sorted(), reply.flat().sorted().render()),
                        _ => (reply.clone(), reply.render()),
                    };
                    let excused = oracle && exchange.differs;
                    if !excused && !exchange.rule.holds(&exchange.expected, &text) {
                        let command = self.text.lines().nth(exchange.line).unwrap_or_default();
                        played.faults.push(format!(
                            "{}:{}: {command}\n  script: {}\n  reply:  {text}",
                            self.name,
                            exchange.line + 1,
                            exchange.expected.join("\n"),
                        ));
                    }
                    if exchange.rule.is_exact() && !(oracle && exchange.differs) {
                        replies.insert(exchange.line, text);
                    }
                    if !exchange.differs {
                        played.replies.push((exchange.line, exchange.rule.comparable(reply)));
                    }
                }),
            };
            if let Err(why) = result {
                played.faults.push(match step {
                    Step::Exchange(exchange) => format!("{}:{}: {why:#}", self.name, exchange.line + 1),
                    _ => format!("{}: {why:#}", self.name),
                });
                break;
            }
        }
        played.updated = self.with(&replies);
        played
    }

    fn exchange(&self, exchange: &Exchange, subject: &mut impl Subject) -> Result<Option<Reply>> {
        if !self.is_indirect || !exchange.is_cached {
            return exchange.play(subject);
        }
        wait::blocking("the cache is refreshed", || -> Result<_> {
            let reply = exchange.play(subject)?;
            let text = reply.as_ref().map(Reply::render).unwrap_or_default();
            ensure!(exchange.rule.holds(&exchange.expected, &text), "{text}");
            Ok(reply)
        })
    }

    /// The text of the script with these replies, which are given by the line of their command.
    fn with(&self, replies: &BTreeMap<usize, String>) -> String {
        let mut updated = String::new();
        let expected: BTreeSet<usize> = self
            .steps
            .iter()
            .filter_map(|step| match step {
                Step::Exchange(e) if replies.contains_key(&e.line) => {
                    Some(e.line + 1..=e.line + e.expected.len())
                }
                _ => None,
            })
            .flatten()
            .collect();
        for (line, content) in self.text.lines().enumerate() {
            if !expected.contains(&line) {
                let _ = writeln!(updated, "{content}");
            }
            if let Some(reply) = replies.get(&line) {
                let _ = writeln!(updated, "{reply}");
            }
        }
        updated
    }
}

impl Exchange {
    /// The expected TTL or idle time, if `delay` explains the difference from it. Otherwise the reply itself.
    fn without_delay(&self, reply: Reply, delay: Duration) -> Reply {
        let words = self.command.as_deref().unwrap_or_default().join(&b' ').to_ascii_uppercase();
        let direction = if words.starts_with(b"TTL ") || words.starts_with(b"HTTL ") {
            1
        } else if words.starts_with(b"OBJECT IDLETIME ") {
            -1
        } else {
            return reply;
        };
        let mut candidates =
            (0..=delay.as_secs_f64().round() as i64).map(|seconds| shifted(&reply, direction * seconds));
        candidates.find(|candidate| self.rule.holds(&self.expected, &candidate.render())).unwrap_or(reply)
    }

    fn play(&self, subject: &mut impl Subject) -> Result<Option<Reply>> {
        match &self.command {
            Some(words) if self.raw => subject.send(&self.connection, &words[0])?,
            Some(words) => {
                let words = words.iter().map(|word| with_id(word, subject)).collect::<Result<Vec<_>>>()?;
                if self.replies {
                    return subject.call(&self.connection, &words).map(Some);
                }
                subject.send(&self.connection, &encode(&words))?;
            }
            None => {}
        }
        if self.replies { subject.receive(&self.connection).map(Some) } else { Ok(None) }
    }
}

/// Adds `seconds` to each time in a reply. Negative numbers are status codes.
fn shifted(reply: &Reply, seconds: i64) -> Reply {
    match reply {
        Reply::Int(time @ 0..) => Reply::Int(time.saturating_add(seconds)),
        Reply::Array(items) => Reply::Array(items.iter().map(|item| shifted(item, seconds)).collect()),
        other => other.clone(),
    }
}

/// A word of a command. `<name>` becomes the number of that connection.
fn with_id(word: &[u8], subject: &mut impl Subject) -> Result<Vec<u8>> {
    let name = word.strip_prefix(b"<").and_then(|word| word.strip_suffix(b">"));
    let Some(name) = name.filter(|name| !name.is_empty() && name.iter().all(u8::is_ascii_lowercase)) else {
        return Ok(word.to_vec());
    };
    Ok(client_id(std::str::from_utf8(name)?, subject)?.to_string().into_bytes())
}

fn client_id(connection: &str, subject: &mut impl Subject) -> Result<i64> {
    match subject.call(connection, &[b"CLIENT".to_vec(), b"ID".to_vec()])? {
        Reply::Int(id) => Ok(id),
        other => bail!("CLIENT ID answers {}", other.render()),
    }
}

impl Rule {
    fn is_exact(&self) -> bool {
        matches!(self, Rule::Equal | Rule::Unordered)
    }

    fn holds(&self, expected: &[String], reply: &str) -> bool {
        let text = expected.join("\n");
        match self {
            Rule::Equal | Rule::Unordered => text == reply,
            Rule::Like => is_like(&text, reply),
            Rule::Member => expected.iter().any(|line| line == reply),
            Rule::Range(low, high) => {
                let number = reply.strip_prefix("(integer) ").and_then(|n| n.parse::<i64>().ok());
                number.is_some_and(|n| (*low..=*high).contains(&n))
            }
        }
    }

    /// The part of a reply that another server must give, too.
    fn comparable(&self, reply: Reply) -> Reply {
        match (self, reply) {
            (Rule::Equal | Rule::Unordered, reply) => reply,
            // Compares only the type.
            (_, Reply::Int(_)) => Reply::Int(0),
            (_, Reply::Simple(_)) => Reply::Simple(String::new()),
            (_, Reply::Bulk(_)) => Reply::Bulk(Vec::new()),
            (_, Reply::Verbatim(format, _)) => Reply::Verbatim(format, Vec::new()),
            (_, Reply::Error(_)) => Reply::Error(Vec::new()),
            (_, Reply::Array(_)) => Reply::Array(Vec::new()),
            (_, Reply::Map(_)) => Reply::Map(Vec::new()),
            (_, other) => other,
        }
    }
}

impl Played {
    /// The differences between the replies of two subjects to one script, including their types.
    pub fn differences(&self, script: &Script, other: &Played) -> Vec<String> {
        let lines: Vec<&str> = script.text.lines().collect();
        let mut differences = Vec::new();
        for ((line, ours), (other_line, theirs)) in self.replies.iter().zip(&other.replies) {
            debug_assert_eq!(line, other_line);
            if ours != theirs {
                differences.push(format!(
                    "{}:{}: {}\n  ours:  {ours:?}\n  Redis: {theirs:?}",
                    script.name,
                    line + 1,
                    lines[*line]
                ));
            }
        }
        differences
    }
}

/// `name> command` or `name<`.
fn command_of(line: &str) -> Option<(&str, Option<&str>)> {
    let end = line.find(|c: char| !c.is_ascii_lowercase()).unwrap_or(line.len());
    let (name, rest) = line.split_at(end);
    match rest.strip_prefix("> ") {
        Some(command) => Some((name, Some(command))),
        None => (rest == "<").then_some((name, None)),
    }
}

/// Whether `text` is `pattern` with some text for each `*`.
fn is_like(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        match rest.split_once(part) {
            Some((_, after)) => rest = after,
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// The accepted differences between Kvorum and Redis, with their reasons: the table of docs/reference/compatibility.md.
///
/// # Errors
/// When the file cannot be read, or has no table.
pub fn reasons() -> Result<BTreeMap<String, String>> {
    let path = workspace().join("docs/reference/compatibility.md");
    let text = std::fs::read_to_string(&path).with_context(|| format!("{}", path.display()))?;
    let row = |line: &str| {
        let mut cells = line.strip_prefix("| `")?.splitn(2, '`');
        Some((cells.next()?.to_owned(), cells.next()?.trim_matches([' ', '|']).to_owned()))
    };
    let reasons: BTreeMap<String, String> = text.lines().filter_map(row).collect();
    ensure!(!reasons.is_empty(), "{} has no table", path.display());
    Ok(reasons)
}

/// Splits a command line as redis-cli does, with quotes and escapes.
///
/// # Errors
/// When a quote is not closed.
pub fn words(line: &str) -> Result<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut bytes = line.bytes().peekable();
    loop {
        while bytes.next_if_eq(&b' ').is_some() {}
        let Some(&first) = bytes.peek() else { return Ok(words) };
        let mut word = Vec::new();
        if first == b'"' {
            bytes.next();
            loop {
                match bytes.next().context("no closing quote")? {
                    b'"' => break,
                    b'\\' => word.push(match bytes.next().context("no escape")? {
                        b'n' => b'\n',
                        b'r' => b'\r',
                        b't' => b'\t',
                        b'x' => {
                            let digits =
                                [bytes.next().context("no digit")?, bytes.next().context("no digit")?];
                            u8::from_str_radix(std::str::from_utf8(&digits)?, 16)?
                        }
                        other => other,
                    }),
                    byte => word.push(byte),
                }
            }
        } else {
            while let Some(byte) = bytes.next_if(|byte| *byte != b' ') {
                word.push(byte);
            }
        }
        words.push(word);
    }
}

/// Connections to one address, by name.
#[derive(Debug)]
pub struct Clients {
    addr: String,
    resp3: bool,
    is_pinned: bool,
    open: BTreeMap<String, Plain>,
}

impl Clients {
    /// Starts without connections. With `resp3`, each connection begins with `HELLO 3`.
    pub fn new(addr: &str, resp3: bool) -> Clients {
        Clients { addr: addr.to_owned(), resp3, is_pinned: false, open: BTreeMap::new() }
    }

    fn connection(&mut self, name: &str) -> Result<&mut Plain> {
        if !self.open.contains_key(name) {
            let mut connection =
                Plain::open_endpoint(&self.addr).with_context(|| format!("connecting to {}", self.addr))?;
            if self.resp3 {
                let hello = connection.call(&["HELLO", "3"])?;
                ensure!(matches!(hello, Reply::Map(_)), "HELLO 3 answers {hello:?}");
            }
            if self.is_pinned {
                let selected = connection.call(&["SELECT", "1"])?.render();
                ensure!(selected == "OK", "SELECT 1 answers {selected}");
            }
            self.open.insert(name.to_owned(), connection);
        }
        self.open.get_mut(name).context("it was opened just now")
    }
}

impl Subject for Clients {
    fn call(&mut self, connection: &str, argv: &[Vec<u8>]) -> Result<Reply> {
        Ok(self.connection(connection)?.call(argv)?)
    }

    fn sleep(&mut self, ms: u64) {
        std::thread::sleep(Duration::from_millis(ms));
    }

    fn send(&mut self, connection: &str, bytes: &[u8]) -> Result<()> {
        Ok(self.connection(connection)?.send(bytes)?)
    }

    fn receive(&mut self, connection: &str) -> Result<Reply> {
        Ok(self.connection(connection)?.receive()?)
    }

    fn closed(&mut self, connection: &str) -> Result<()> {
        let began = Instant::now();
        match self.connection(connection)?.receive() {
            Ok(reply) => bail!("it is open and says {}", reply.render()),
            Err(e)
                if matches!(
                    e.kind(),
                    std::io::ErrorKind::UnexpectedEof | std::io::ErrorKind::ConnectionReset
                ) =>
            {
                self.open.remove(connection);
                Ok(())
            }
            Err(e) => bail!("it is open after {:?}: {e}", began.elapsed()),
        }
    }

    fn blocked(&mut self, id: i64) -> Result<()> {
        let id = format!("id={id} ");
        let mut observer = Plain::open_endpoint(&self.addr)?;
        wait::blocking("the connection is blocked", || {
            let list = observer.call(&["CLIENT", "LIST"])?.text().unwrap_or_default();
            ensure!(list.lines().any(|line| line.starts_with(&id) && line.contains(" flags=b")), "{list}");
            Ok(())
        })
    }

    fn silent(&mut self, connection: &str) -> Result<()> {
        let silent = self.connection(connection)?.is_silent(SILENCE)?;
        ensure!(silent, "something came");
        Ok(())
    }
}

impl Clients {
    /// The connection that a script begins with, for commands before and after the script.
    ///
    /// # Errors
    /// An error of the operating system.
    pub fn own(&mut self) -> Result<&mut Plain> {
        self.connection(OWN)
    }
}

/// The scripts below a folder of the workspace, with their paths.
fn below(folder: &str) -> Result<Vec<(PathBuf, Script)>> {
    let root = workspace().join(folder);
    let prefix = Path::new(folder).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let wanted = std::env::var("KVORUM_SCRIPT").unwrap_or_default();
    let named = |script: Script| {
        (root.join(&script.name), Script { name: format!("{prefix}/{}", script.name), ..script })
    };
    let all = Script::all(&root)?;
    Ok(all.into_iter().map(named).filter(|(path, _)| path.to_string_lossy().contains(&wanted)).collect())
}

/// New connections for a script, after removing what an aborted one left on the server.
fn clean(script: &Script, addr: &str, resp3: bool) -> Result<Clients> {
    let mut broom = Plain::open_endpoint(addr)?;
    for command in ["AUTH secret", "CLIENT UNPAUSE", "CONFIG SET requirepass \"\"", "FLUSHALL"] {
        broom.call(&words(command)?)?;
    }
    Ok(Clients { is_pinned: script.is_pinned, ..Clients::new(addr, resp3) })
}

/// Plays a script on both servers; returns the violations.
fn compare(path: &Path, script: &Script, ours: &str, redis: &str) -> Result<Vec<String>> {
    let label = |who: &'static str| move |fault: String| format!("{who}: {fault}");
    let mut faults = Vec::new();
    if std::env::var_os("UPDATE_SCRIPTS").is_some() {
        let played = script.play(&mut clean(script, redis, false)?, true);
        std::fs::write(path, &played.updated)?;
        eprintln!("{}", played.faults.join("\n"));
        return Ok(faults);
    }
    // Scripts mostly wait, so both servers run them at the same time.
    let play_both = |resp3| {
        let mut oracle = clean(script, redis, resp3)?;
        std::thread::scope(|scope| {
            let theirs = scope.spawn(|| script.play(&mut oracle, true));
            let played = script.play(&mut clean(script, ours, resp3)?, false);
            anyhow::Ok((played, theirs.join().expect("scripts do not panic")))
        })
    };
    let (played, theirs) = play_both(false)?;
    faults.extend(theirs.faults.into_iter().map(label("Redis, RESP2")));
    let in_resp2 = played.faults;
    faults.extend(in_resp2.iter().cloned().map(label("RESP2")));
    if !script.is_resp2_only() {
        let (played, theirs) = play_both(true)?;
        faults.extend(played.differences(script, &theirs).into_iter().map(label("RESP3")));
        // The replies marked `@differs` are compared only with the script. Their text is the same in both protocols.
        let new: Vec<String> = played.faults.into_iter().filter(|fault| !in_resp2.contains(fault)).collect();
        faults.extend(new.into_iter().map(label("RESP3")));
    }
    Ok(faults)
}

/// Plays all scripts of some folders of the workspace on a server and on a real Redis, in RESP2 and RESP3. Redis must give the replies of the
/// scripts in RESP2, and the server must give the same replies as Redis. `KVORUM_SCRIPT=part-of-a-path` plays only some scripts.
/// `UPDATE_SCRIPTS=1` writes Redis's replies into the scripts instead.
///
/// # Errors
/// With all violations.
pub fn play_on_both(folders: &[&str], ours: &str, redis: &str) -> Result<()> {
    play_each(folders, |path, script| compare(path, script, ours, redis))
}

/// Plays all scripts of some directories of the workspace on a server, in RESP2. It needs no Redis.
///
/// # Errors
/// With all replies that differ from the scripts.
pub fn play_on(folders: &[&str], addr: &str) -> Result<()> {
    play_each(folders, |_, script| Ok(script.play(&mut clean(script, addr, false)?, false).faults))
}

/// Like [`play_on_both`], or without `redis` like [`play_on`], for an endpoint or a proxy.
///
/// # Errors
/// With all violations, apart from the replies marked `@except`.
pub fn play_through(via: Via, folders: &[&str], addr: &str, redis: Option<&str>) -> Result<()> {
    play_each(folders, |path, script| play_indirectly(path, &script.through(via), addr, redis))
}

/// Like [`play_through`], in database 1 of a cluster in cluster mode. It skips the scripts marked `@standalone`.
///
/// # Errors
/// With all violations, apart from the replies marked `@except`.
pub fn play_pinned(via: Via, folders: &[&str], addr: &str, redis: Option<&str>) -> Result<()> {
    play_each(folders, |path, script| {
        if script.needs_standalone {
            return Ok(Vec::new());
        }
        play_indirectly(path, &script.pinned()?.through(via), addr, redis)
    })
}

fn play_indirectly(path: &Path, script: &Script, addr: &str, redis: Option<&str>) -> Result<Vec<String>> {
    match redis.filter(|_| std::env::var_os("UPDATE_SCRIPTS").is_none()) {
        Some(redis) => compare(path, script, addr, redis),
        None => Ok(script.play(&mut clean(script, addr, false)?, false).faults),
    }
}

fn play_each(folders: &[&str], play: impl Fn(&Path, &Script) -> Result<Vec<String>>) -> Result<()> {
    let (mut played, mut faults) = (0, Vec::new());
    for folder in folders {
        for (path, script) in below(folder)? {
            let held = play(&path, &script).with_context(|| script.name.clone());
            faults.extend(held.unwrap_or_else(|why| vec![format!("{why:#}")]));
            played += 1;
        }
    }
    eprintln!("{played} scripts, {} faults", faults.len());
    ensure!(faults.is_empty(), "{} faults\n{}", faults.len(), faults.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replies with the arguments of the command.
    struct Echo(u64);

    impl Subject for Echo {
        fn call(&mut self, _: &str, argv: &[Vec<u8>]) -> Result<Reply> {
            let mut items: Vec<Reply> = argv[1..].iter().map(|word| Reply::Bulk(word.clone())).collect();
            Ok(match argv[0].as_slice() {
                b"ECHO" => items.remove(0),
                b"TTL" => Reply::Int(99),
                b"STALL" => {
                    std::thread::sleep(Duration::from_millis(600));
                    Reply::Int(0)
                }
                b"CLOCK" => Reply::Int(self.0.try_into()?),
                _ => Reply::Array(items),
            })
        }
        fn sleep(&mut self, ms: u64) {
            self.0 += ms;
        }
    }

    const SCRIPT: &str = "# Shows what holds.\n\n> ECHO \"a b\\x00\"\n\"a b\\x00\"\n@clock +5\n> CLOCK\n(integer) 5\n\
                          @range 4 6\n> CLOCK\n@unordered\n> ALL b a\n1) \"a\"\n2) \"b\"\n@like\n> ECHO abcdef\n\"a*c*f\"\n\
                          @member\n> ECHO b\n\"a\"\n\"b\"\n";

    #[test]
    fn a_script_that_holds_has_no_fault_and_stays_as_it_is() {
        let played = Script::parse("x/y", SCRIPT).unwrap().play(&mut Echo(0), false);
        assert_eq!((played.faults, played.updated.as_str()), (Vec::new(), SCRIPT));
    }

    #[test]
    fn a_stall_explains_only_a_slightly_lower_ttl() {
        let text = "# TTLs.\n> STALL\n(integer) 0\n> TTL a\n(integer) 100\n> TTL b\n(integer) 98\n\
                    > TTL c\n(integer) 1000\n> CLOCK\n(integer) 1\n";
        let played = Script::parse("x", text).unwrap().play(&mut Echo(0), false);
        let failed: Vec<_> = played.faults.iter().filter_map(|fault| fault.lines().next()).collect();
        assert_eq!(failed, ["x:6: > TTL b", "x:8: > TTL c", "x:10: > CLOCK"]);
    }

    #[test]
    fn every_kind_of_expectation_can_fail() {
        for (from, to) in [
            ("\"a b\\x00\"\n@clock", "\"a c\"\n@clock"),
            ("(integer) 5", "(integer) 6"),
            ("4 6", "6 7"),
            ("1) \"a\"", "1) \"x\""),
            ("\"a*c*f\"", "\"a*x*f\""),
            ("\"b\"\n", "\"c\"\n"),
        ] {
            let broken = SCRIPT.replace(from, to);
            assert_ne!(broken, SCRIPT);
            let played = Script::parse("x/y", &broken).unwrap().play(&mut Echo(0), false);
            assert!(!played.faults.is_empty(), "{from} -> {to}");
        }
    }

    #[test]
    fn a_line_that_means_nothing_is_refused() {
        for line in ["@clok +5", "OK", "@differs whatever", "> \"open", "@range 1"] {
            assert!(Script::parse("x/y", &format!("# Purpose.\n\n{line}\n")).is_err(), "{line}");
        }
        assert!(Script::parse("x/y", "> GET k\n").is_err());
    }

    #[test]
    fn stars_stand_for_any_text() {
        assert!(
            is_like("a*", "abc")
                && is_like("*c", "abc")
                && is_like("abc", "abc")
                && is_like("a*b*c", "axbxc")
        );
        assert!(!is_like("a*d", "abc") && !is_like("abc", "abcd") && !is_like("ab*bc", "abc"));
    }
}
