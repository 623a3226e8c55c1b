//! The library `redis`: commands, replies and the log.

use crate::ReplyUse;
use sha1::{Digest, Sha1};

use crate::host::{Answer, Level, Protocol, Reply};
use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::number;
use crate::value::text::until_nul;
use crate::value::{TableId, Value, sizes};

/// Available everywhere, also while a library is loaded.
pub(crate) const fn logging(version: &'static str, number: u32) -> [(&'static str, Field); 7] {
    [
        ("LOG_DEBUG", Field::Number(0.0)),
        ("LOG_VERBOSE", Field::Number(1.0)),
        ("LOG_NOTICE", Field::Number(2.0)),
        ("LOG_WARNING", Field::Number(3.0)),
        ("REDIS_VERSION", Field::Text(version)),
        ("REDIS_VERSION_NUM", Field::Number(number as f64)),
        ("log", Field::Function(log)),
    ]
}

/// Available in scripts and functions.
pub(crate) const CALLING: Fields = &[
    ("REPL_ALL", Field::Number(3.0)),
    ("REPL_AOF", Field::Number(1.0)),
    ("REPL_NONE", Field::Number(0.0)),
    ("REPL_REPLICA", Field::Number(2.0)),
    ("REPL_SLAVE", Field::Number(2.0)),
    ("acl_check_cmd", Field::Function(acl_check_cmd)),
    ("call", Field::Function(call)),
    ("error_reply", Field::Function(error_reply)),
    ("pcall", Field::Function(pcall)),
    ("set_repl", Field::Function(set_repl)),
    ("setresp", Field::Function(setresp)),
    ("sha1hex", Field::Function(sha1hex)),
    ("status_reply", Field::Function(status_reply)),
];

/// Available in scripts only.
pub(crate) const SCRIPTING: Fields = &[
    ("breakpoint", Field::Function(breakpoint)),
    ("debug", Field::Function(debug)),
    ("replicate_commands", Field::Function(replicate_commands)),
];

/// Nested tables in the reply of a script.
const MAX_REPLY_DEPTH: usize = 1000;

impl Machine<'_, '_> {
    /// Makes an error as a table, which has no place in the script.
    fn error_table(&mut self, message: &[u8], is_counted: bool) -> Value {
        let table = self.heap.new_table(0, 2);
        let text = self.heap.text(message);
        self.heap.put(table, Value::String(self.heap.image.names.err), text);
        if is_counted {
            let name = self.heap.image.names.ignore_error_stats_update;
            self.heap.put(table, Value::String(name), Value::Bool(true));
        }
        Value::Table(table)
    }

    /// An error of this library itself.
    fn usage_error(&mut self, message: &str) -> Value {
        if let Some(debugger) = self.debugger {
            debugger.log_error(&[message.as_bytes()]);
        }
        self.error_table(format!("ERR {message}").as_bytes(), false)
    }

    pub(crate) fn fail_reply(&mut self, message: &str) -> Fault {
        let error = self.usage_error(message);
        self.throw(error)
    }
}

// Commands

fn call(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    match run_command(machine, arguments, ReplyUse::Error)? {
        Ok(reply) => machine.give(arguments, reply),
        Err(error) => Err(machine.throw(error)),
    }
}

fn pcall(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let (Ok(reply) | Err(reply)) = run_command(machine, arguments, ReplyUse::None)?;
    machine.give(arguments, reply)
}

/// Runs a command. An error reply is a table. `if_dropped` is what is left of its reply if the caller takes no result.
fn run_command(
    machine: &mut Machine,
    arguments: Values,
    if_dropped: ReplyUse,
) -> Result<Result<Value, Value>, Fault> {
    machine.host.announce_call(if machine.drops_results { if_dropped } else { ReplyUse::Value });
    if arguments.count == 0 {
        return Ok(Err(machine.usage_error("Please specify at least one argument for this redis lib call")));
    }
    let Some(Answer { reply, work }) =
        machine.with_texts(arguments, |host, protocol, texts| host.call(texts, protocol))
    else {
        return Ok(Err(machine.usage_error("Lua redis lib command arguments must be strings or integers")));
    };
    machine.heap.meter.pay(usize::try_from(work).unwrap_or(usize::MAX >> 2))?;
    if let Some(debugger) = machine.debugger {
        debugger.log_call(machine, arguments, &reply);
    }
    let is_error = matches!(reply, Reply::Error(_));
    let protocol = machine.protocol;
    let value = from_reply(machine, reply, protocol)?;
    machine.heap.check()?;
    Ok(if is_error { Err(value) } else { Ok(value) })
}

fn acl_check_cmd(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if arguments.count == 0 {
        return Err(machine.fail_reply("Please specify at least one argument for this redis lib call"));
    }
    let Some(answer) = machine.with_texts(arguments, |host, _, texts| host.may_call(texts)) else {
        return Err(machine.fail_reply("Lua redis lib command arguments must be strings or integers"));
    };
    match answer {
        Some(may_call) => machine.give(arguments, Value::Bool(may_call)),
        None => Err(machine.fail_reply("Invalid command passed to redis.acl_check_cmd()")),
    }
}

// Replies

/// A reply as Lua's value. Under RESP2, the types that it does not have become others.
fn from_reply(machine: &mut Machine, reply: Reply, protocol: Protocol) -> Result<Value, Fault> {
    machine.heap.meter.pay(2)?;
    let is_resp3 = protocol == Protocol::Resp3;
    Ok(match reply {
        Reply::Null if is_resp3 => Value::Nil,
        Reply::Null => Value::Bool(false),
        Reply::Integer(integer) => Value::Number(integer as f64),
        Reply::Bulk(bytes) => machine.heap.text(bytes),
        Reply::Status(text) => {
            let text = if *text == *b"OK" {
                Value::String(machine.heap.image.names.ok_status)
            } else {
                machine.heap.text(&*text)
            };
            single_field(machine, machine.heap.image.names.ok, text)
        }
        Reply::Error(text) => machine.error_table(&text, true),
        Reply::Array(items) => list(machine, items.into_iter(), protocol)?,
        Reply::Map(pairs) if is_resp3 => {
            let map = machine.heap.new_table(0, pairs.len());
            for (key, value) in pairs {
                let key = from_reply(machine, key, protocol)?;
                let value = from_reply(machine, value, protocol)?;
                machine.set_raw(map, key, value)?;
            }
            single_field(machine, machine.heap.image.names.map, Value::Table(map))
        }
        Reply::Map(pairs) => {
            list(machine, pairs.into_iter().flat_map(|(key, value)| [key, value]), protocol)?
        }
        Reply::Set(items) if is_resp3 => {
            let set = machine.heap.new_table(0, items.len());
            for item in items {
                let item = from_reply(machine, item, protocol)?;
                machine.set_raw(set, item, Value::Bool(true))?;
            }
            single_field(machine, machine.heap.image.names.set, Value::Table(set))
        }
        Reply::Set(items) => list(machine, items.into_iter(), protocol)?,
        Reply::Boolean(value) if is_resp3 => Value::Bool(value),
        Reply::Boolean(value) => Value::Number(f64::from(u8::from(value))),
        Reply::Double(number) if is_resp3 => {
            single_field(machine, machine.heap.image.names.double, Value::Number(number))
        }
        Reply::Double(number) => {
            let mut text = Vec::new();
            number::write_exact(&mut text, number, machine.heap.image.version, machine.host);
            machine.heap.text(text)
        }
        Reply::BigNumber(digits) => {
            let digits = machine.heap.text(digits);
            if is_resp3 { single_field(machine, machine.heap.image.names.big_number, digits) } else { digits }
        }
        Reply::Verbatim(format, text) => {
            let text = machine.heap.text(text);
            if !is_resp3 {
                return Ok(text);
            }
            let format = machine.heap.text(format);
            let table = machine.heap.new_table(0, 2);
            machine.heap.put(table, Value::String(machine.heap.image.names.string), text);
            machine.heap.put(table, Value::String(machine.heap.image.names.format), format);
            single_field(machine, machine.heap.image.names.verbatim_string, Value::Table(table))
        }
    })
}

fn single_field(machine: &mut Machine, name: crate::value::StringId, value: Value) -> Value {
    let table = machine.heap.new_table(0, 1);
    machine.heap.put(table, Value::String(name), value);
    Value::Table(table)
}

fn list(
    machine: &mut Machine,
    items: impl Iterator<Item = Reply>,
    protocol: Protocol,
) -> Result<Value, Fault> {
    let mut values = Vec::with_capacity(items.size_hint().0);
    for item in items {
        values.push(from_reply(machine, item, protocol)?);
    }
    Ok(Value::Table(machine.heap.list(&values)))
}

/// The reply of a script for a value.
pub(crate) fn to_reply(machine: &mut Machine, value: Value, depth: usize) -> Result<Reply, Fault> {
    machine.heap.meter.pay(2)?;
    Ok(match value {
        Value::String(text) => {
            // Replies are memory that the collector does not see.
            let text = machine.heap.bytes(text);
            machine.heap.meter.afford(text.len())?;
            machine.heap.meter.take(text.len());
            Reply::Bulk(text.to_vec())
        }
        Value::Number(number) => Reply::Integer(number::truncate(number)),
        Value::Bool(value) if machine.protocol == Protocol::Resp3 => Reply::Boolean(value),
        Value::Bool(true) => Reply::Integer(1),
        Value::Table(_) if depth >= MAX_REPLY_DEPTH => Reply::Error(b"ERR reached lua stack limit".to_vec()),
        Value::Table(table) => table_to_reply(machine, table, depth + 1)?,
        _ => Reply::Null,
    })
}

fn table_to_reply(machine: &mut Machine, table: TableId, depth: usize) -> Result<Reply, Fault> {
    let names = &machine.heap.image.names;
    let field = |name| machine.heap.get(table, Value::String(name));
    let has_8_6 = machine.heap.image.version.has_8_6();
    if let Value::String(text) = field(names.err) {
        let text = machine.heap.bytes(text);
        let text = if has_8_6 { trim_line_end(until_nul(text)) } else { text };
        return Ok(Reply::Error(one_line(text.to_vec())));
    }
    if let Value::String(id) = field(names.ok) {
        if id == names.ok_status {
            return Ok(Reply::Status(b"OK".into()));
        }
        let text = machine.heap.bytes(id);
        let text = if has_8_6 { until_nul(text) } else { text };
        return Ok(Reply::Status(one_line(text.to_vec()).into()));
    }
    if let Value::Number(number) = field(names.double) {
        return Ok(Reply::Double(number));
    }
    if let Value::Table(map) = field(names.map) {
        let mut pairs = Vec::new();
        let mut place = 0;
        while let Some((next, key, value)) = machine.heap.table(map).from(place, &machine.heap.meter) {
            place = next;
            machine.heap.meter.take(2 * sizes::REPLY);
            pairs.push((to_reply(machine, key, depth)?, to_reply(machine, value, depth)?));
            machine.heap.check()?;
        }
        return Ok(Reply::Map(pairs));
    }
    if let Value::Table(set) = field(names.set) {
        let mut items = Vec::new();
        let mut place = 0;
        while let Some((next, key, _)) = machine.heap.table(set).from(place, &machine.heap.meter) {
            place = next;
            machine.heap.meter.take(sizes::REPLY);
            items.push(to_reply(machine, key, depth)?);
            machine.heap.check()?;
        }
        return Ok(Reply::Set(items));
    }
    if let Value::String(digits) = field(names.big_number) {
        return Ok(Reply::BigNumber(one_line(machine.heap.bytes(digits).to_vec())));
    }
    if let Value::Table(verbatim) = field(names.verbatim_string) {
        let part = |name| machine.heap.get(verbatim, Value::String(name));
        if let (Value::String(format), Value::String(text)) = (part(names.format), part(names.string)) {
            let mut code = if has_8_6 { *b"   " } else { *b"txt" };
            for (to, &from) in code.iter_mut().zip(machine.heap.bytes(format)) {
                *to = from;
            }
            return Ok(Reply::Verbatim(code, machine.heap.bytes(text).to_vec()));
        }
    }
    let mut items = Vec::new();
    loop {
        let item = machine.heap.get_index(table, items.len() + 1);
        if item.is_nil() {
            return Ok(Reply::Array(items));
        }
        machine.heap.meter.take(sizes::REPLY);
        items.push(to_reply(machine, item, depth)?);
        machine.heap.check()?;
    }
}

pub(crate) fn trim_line_end(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    text
}

/// Ends of lines become spaces.
pub(crate) fn one_line(mut text: Vec<u8>) -> Vec<u8> {
    for byte in &mut text {
        if matches!(byte, b'\r' | b'\n') {
            *byte = b' ';
        }
    }
    text
}

fn error_reply(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let (1, Value::String(text)) = (arguments.count, machine.argument(arguments, 0)) else {
        let error = machine.usage_error("wrong number or type of arguments");
        return machine.give(arguments, error);
    };
    let text = machine.heap.bytes(text);
    let text = text.strip_prefix(b"-").unwrap_or(text);
    if let Some(debugger) = machine.debugger {
        debugger.log_error(&[b"-", text]);
    }
    let has_8_6 = machine.heap.image.version.has_8_6();
    let text = if has_8_6 { trim_line_end(until_nul(text)) } else { text };
    let (code, mut description) = match text.iter().position(|&byte| byte == b' ') {
        Some(space) => text.split_at(space + 1),
        None => (b"ERR ".as_slice(), text),
    };
    while has_8_6 && let [b'\r' | b'\n', rest @ ..] = description {
        description = rest;
    }
    let message = [code, description].concat();
    let error = machine.error_table(&message, false);
    machine.give(arguments, error)
}

fn status_reply(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let (1, text @ Value::String(_)) = (arguments.count, machine.argument(arguments, 0)) else {
        let error = machine.usage_error("wrong number or type of arguments");
        return machine.give(arguments, error);
    };
    let status = single_field(machine, machine.heap.image.names.ok, text);
    machine.give(arguments, status)
}

// The rest

fn log(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if arguments.count < 2 {
        return Err(machine.fail_reply("redis.log() requires two arguments or more."));
    }
    let Some(level) = machine.to_number(machine.argument(arguments, 0)) else {
        return Err(machine.fail_reply("First argument must be a number (log level)."));
    };
    let level = match number::truncate(level) {
        0 => Level::Debug,
        1 => Level::Verbose,
        2 => Level::Notice,
        3 => Level::Warning,
        _ if machine.heap.image.version.has_8_6() => return Err(machine.fail_reply("Invalid log level.")),
        _ => return Err(machine.fail_reply("Invalid debug level.")),
    };
    let mut text = Vec::new();
    for index in 1..arguments.count {
        let value = machine.argument(arguments, index);
        if index > 1 && matches!(value, Value::String(_) | Value::Number(_)) {
            text.push(b' ');
        }
        machine.write(value, &mut text);
        machine.heap.meter.afford(text.len())?;
    }
    machine.heap.meter.pay(text.len())?;
    if !machine.is_quiet {
        machine.host.log(level, &text);
    }
    Ok(0)
}

fn sha1hex(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if arguments.count != 1 {
        return Err(machine.fail_reply("wrong number of arguments"));
    }
    let mut text = Vec::new();
    machine.write(machine.argument(arguments, 0), &mut text);
    machine.heap.meter.pay(text.len() / 2)?;
    machine.give_text(arguments, sha1_hex(&text).into_bytes())
}

/// The SHA-1 of some bytes as 40 digits: the name of a script.
pub(crate) fn sha1_hex(bytes: &[u8]) -> String {
    hex::encode(Sha1::digest(bytes))
}

fn setresp(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if arguments.count != 1 {
        return Err(machine.fail_reply("redis.setresp() requires one argument."));
    }
    machine.protocol = match machine.to_number(machine.argument(arguments, 0)).map(number::truncate) {
        Some(2) => Protocol::Resp2,
        Some(3) => Protocol::Resp3,
        _ => return Err(machine.fail_reply("RESP version must be 2 or 3.")),
    };
    Ok(0)
}

/// Every write is replicated, so there is nothing to choose. Only the argument is checked.
fn set_repl(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if arguments.count != 1 {
        let count = if machine.heap.image.version.has_8_6() { "one argument" } else { "two arguments" };
        return Err(machine.fail_reply(&format!("redis.set_repl() requires {count}.")));
    }
    let flags = machine.to_number(machine.argument(arguments, 0)).map_or(0, number::truncate);
    if flags & !3 != 0 {
        let message = "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
        return Err(machine.fail_reply(message));
    }
    Ok(0)
}

fn replicate_commands(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    machine.give(arguments, Value::Bool(true))
}

fn breakpoint(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if let Some(debugger) = machine.debugger {
        debugger.request_break();
    }
    machine.give(arguments, Value::Bool(machine.debugger.is_some()))
}

fn debug(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if let Some(debugger) = machine.debugger {
        debugger.log_values(machine, machine.arguments(arguments))?;
    }
    Ok(0)
}
