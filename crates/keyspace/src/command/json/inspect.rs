//! Reads that reply with one RESP value per match. In Redis, each has its own replies for a missing key or path, and for a wrong type.

use super::access::{at_most, budget, document, integer, operand, path_or_root};
use super::errors::{
    BAD_SUBCOMMAND, EXPECTED_ARRAY, EXPECTED_OBJECT, EXPECTED_STRING, NO_ARRAY, NO_KEY, NO_OBJECT, NO_PATH,
};
use crate::command::series::wrong_arity;
use crate::{Args, Error, Outcome, Reader, Sink};
use kvorum_json::{Budget, Document, Kind, MAX_EXPANSION, Number, Path, ValueRef, View};
use std::borrow::Cow;

/// More than RESP adds to a short bulk string.
const BULK_OVERHEAD: usize = 16;

/// The key and path of a command.
struct Query<'a> {
    document: Option<Cow<'a, Document>>,
    path: &'a [u8],
    is_legacy: bool,
}

/// How a command treats what it cannot answer. `None` stands for a null reply.
struct Rules {
    /// For a JSONPath; with a legacy path, the reply is null.
    no_key: Option<Error>,
    /// For a legacy path.
    no_match: Option<Error>,
    /// The type that it needs, and the error for a legacy path to another.
    kind: Option<(Kind, Error)>,
}

impl<'a> Query<'a> {
    fn new(reader: &'a Reader<'_>, args: Args<'a>) -> Result<(Query<'a>, Budget), Error> {
        let path = path_or_root(args);
        let query =
            Query { document: document(reader, args[1])?, path, is_legacy: Path::is_legacy_text(path) };
        Ok((query, budget(reader.keyspace(), args)))
    }

    /// The values to reply for, with `None` for each null.
    fn matches(&self, rules: Rules, budget: &mut Budget) -> Result<Vec<Option<ValueRef<'_>>>, Error> {
        let null_or = |error: Option<Error>| error.map_or(Ok(vec![None]), Err);
        let Some(document) = &self.document else { return null_or(rules.no_key.filter(|_| !self.is_legacy)) };
        let path = Path::parse(self.path, budget)?;
        let has_kind =
            |value: &ValueRef<'_>| rules.kind.as_ref().is_none_or(|(kind, _)| value.kind() == *kind);
        if !self.is_legacy {
            return Ok(document
                .select(&path, budget)?
                .into_iter()
                .map(|value| Some(value).filter(has_kind))
                .collect());
        }
        match document.first(&path, budget)? {
            Some(value) if has_kind(&value) => Ok(vec![Some(value)]),
            Some(_) => null_or(rules.kind.map(|(_, error)| error)),
            None => null_or(rules.no_match),
        }
    }

    fn reply<T>(&self, results: Vec<Option<T>>, out: &mut dyn Sink, write: fn(T, &mut dyn Sink)) -> Outcome {
        if !self.is_legacy && self.document.is_some() {
            out.array(results.len());
        }
        for result in results {
            match result {
                Some(result) => write(result, out),
                None => out.null(),
            }
        }
        Ok(())
    }
}

pub(super) fn type_name(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (query, mut budget) = Query::new(reader, args)?;
    let matches = query.matches(Rules { no_key: None, no_match: None, kind: None }, &mut budget)?;
    if out.is_resp3() {
        out.array(1);
    }
    query.reply(matches, out, |value, out| {
        out.bulk(match value.view() {
            View::Null => b"null",
            View::Boolean(_) => b"boolean",
            View::Number(Number::Float(_)) => b"number",
            View::Number(_) => b"integer",
            View::String(_) => b"string",
            View::Array => b"array",
            View::Object => b"object",
        });
    })
}

pub(super) fn string_length(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let kind = Some((Kind::String, EXPECTED_STRING));
    length(reader, args, Rules { no_key: Some(NO_KEY), no_match: Some(NO_PATH), kind }, out)
}

pub(super) fn array_length(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let kind = Some((Kind::Array, NO_ARRAY));
    length(reader, args, Rules { no_key: Some(NO_KEY), no_match: Some(NO_PATH), kind }, out)
}

pub(super) fn object_length(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let kind = Some((Kind::Object, EXPECTED_OBJECT));
    length(reader, args, Rules { no_key: Some(NO_OBJECT), no_match: None, kind }, out)
}

fn length(reader: &Reader<'_>, args: Args<'_>, rules: Rules, out: &mut dyn Sink) -> Outcome {
    let (query, mut budget) = Query::new(reader, args)?;
    query.reply(query.matches(rules, &mut budget)?, out, |value, out| out.count(value.length()))
}

pub(super) fn names(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (query, mut budget) = Query::new(reader, args)?;
    let rules = Rules { no_key: Some(NO_KEY), no_match: None, kind: Some((Kind::Object, NO_OBJECT)) };
    let matches = query.matches(rules, &mut budget)?;
    reserve_reply(&matches, &mut budget, |object| {
        object.members().map(|(name, _)| name.len() + BULK_OVERHEAD).sum()
    })?;
    query.reply(matches, out, |object, out| {
        out.array(object.length());
        for (name, _) in object.members() {
            out.bulk(name);
        }
    })
}

pub(super) fn resp(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (query, mut budget) = Query::new(reader, args)?;
    let matches = query.matches(Rules { no_key: None, no_match: Some(NO_PATH), kind: None }, &mut budget)?;
    reserve_reply(&matches, &mut budget, |value| MAX_EXPANSION * value.encoded_len())?;
    query.reply(matches, out, write_value)
}

/// Like LRANGE, a single match is bounded by the client's output buffer limit. Several may repeat or contain each other.
fn reserve_reply(
    matches: &[Option<ValueRef<'_>>],
    budget: &mut Budget,
    bytes: fn(ValueRef<'_>) -> usize,
) -> Outcome {
    if matches.len() > 1 {
        for value in matches.iter().flatten() {
            budget.reserve_reply(bytes(*value))?;
        }
    }
    Ok(())
}

fn write_value(value: ValueRef<'_>, out: &mut dyn Sink) {
    let (opening, items) = match value.view() {
        View::Null => return out.null(),
        View::Boolean(boolean) => return out.simple(if boolean { "true" } else { "false" }),
        View::Number(number) => return write_number(number, out),
        View::String(text) => return out.bulk(text),
        View::Array => ("[", value.length()),
        View::Object => ("{", 2 * value.length()),
    };
    out.array(1 + items);
    out.simple(opening);
    for item in value.items() {
        write_value(item, out);
    }
}

pub(super) fn write_number(number: Number, out: &mut dyn Sink) {
    match number {
        Number::Signed(integer) => out.int(integer),
        _ => out.double(number.to_f64()),
    }
}

pub(super) fn position(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let start = args.get(4).map_or(Ok(0), |text| integer(text))?;
    let end = args.get(5).map_or(Ok(0), |text| integer(text))?;
    at_most(args, 6)?;
    let (query, mut budget) = Query::new(reader, args)?;
    let wanted = operand(args[3], &mut budget)?;
    if query.document.is_none() {
        return Err(NO_PATH);
    }
    let rules = Rules { no_key: None, no_match: Some(NO_PATH), kind: Some((Kind::Array, EXPECTED_ARRAY)) };
    let mut positions = Vec::new();
    for array in query.matches(rules, &mut budget)? {
        positions
            .push(array.map(|array| array.position(wanted.root(), start, end, &mut budget)).transpose()?);
    }
    query.reply(positions, out, |position, out| match position {
        Some(index) => out.count(index),
        None => out.int(-1),
    })
}

pub(super) fn debug(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args[1].eq_ignore_ascii_case(b"memory") {
        return if args.len() < 3 { Err(wrong_arity(args)) } else { memory(reader, &args[1..], out) };
    }
    if !args[1].eq_ignore_ascii_case(b"help") {
        return Err(BAD_SUBCOMMAND);
    }
    out.array(2);
    // The lengths of these lines are part of the replay: they count towards the size at which a batch ends.
    out.bulk(b"MEMORY key [path]: the bytes a value takes");
    out.bulk(b"HELP: lists these two subcommands.");
    Ok(())
}

fn memory(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (query, mut budget) = Query::new(reader, args)?;
    let matches = query.matches(Rules { no_key: None, no_match: Some(NO_PATH), kind: None }, &mut budget)?;
    match query.document {
        Some(_) => query.reply(matches, out, |value, out| out.count(value.memory_usage()))?,
        None if query.is_legacy => out.int(0),
        None => out.array(0),
    }
    Ok(())
}
