//! Writes to the values of one type in an existing document.

use super::access::{Change, ROOT, at_most, edit, integer, operand, path_or_root};
use super::errors::{
    BAD_NUMBER, EXPECTED_STRING, FORMAT_OPTION, NO_ARRAY, NO_BOOLEAN, NO_KEY, NO_NUMBER, NO_STRING,
};
use super::inspect::write_number;
use crate::access::module::Edit;
use crate::command::series::wrong_arity;
use crate::{Args, Error, Outcome, Sink, Writer};
use crate::{Feature, FeatureLevel};
use kvorum_json::{Arithmetic, Document, Number, Path, View};
use smallvec::SmallVec;

pub(super) fn clear(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    // A command that fails in a trial stays out of the log.
    if writer.rules().level.supports(Feature::StrictJsonArity) || writer.context().logs_effects() {
        at_most(args, 3)?;
    }
    update(writer, "json.clear", args, &mut |document, path, budget| {
        let count = document.clear(path, budget)?;
        out.count(count);
        Ok(Edit::from(count > 0))
    })
}

pub(super) fn toggle(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    update(writer, "json.toggle", args, &mut |document, path, budget| {
        let results = document.toggle(path, budget)?;
        if path.is_legacy() {
            reply(&results, path, NO_BOOLEAN, out, |new, out| out.bulk(if *new { b"true" } else { b"false" }))
        } else {
            Ok(reply_all(&results, out, |new, out| out.int(i64::from(*new))))
        }
    })
}

pub(super) fn add(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    calculate(writer, "json.numincrby", args, Arithmetic::Add, out)
}

pub(super) fn multiply(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    #[cfg(feature = "bugs")]
    if kvorum_bugs::has(kvorum_bugs::Bug::JsonUpdateChanged) {
        return calculate(writer, "json.nummultby", args, Arithmetic::Add, out);
    }
    calculate(writer, "json.nummultby", args, Arithmetic::Multiply, out)
}

pub(super) fn raise(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    calculate(writer, "json.numpowby", args, Arithmetic::Power, out)
}

/// Replies with JSON text in RESP2, and with an array of numbers in RESP3.
fn calculate(
    writer: &mut Writer<'_>,
    event: &'static str,
    args: Args<'_>,
    operation: Arithmetic,
    out: &mut dyn Sink,
) -> Outcome {
    update(writer, event, args, &mut |document, path, budget| {
        let View::Number(operand) = operand(args[3], budget)?.root().view() else { return Err(BAD_NUMBER) };
        let results = document.calculate(path, operation, operand, budget)?;
        if out.is_resp3() {
            Ok(reply_all(&results, out, |new, out| write_number(*new, out)))
        } else if path.is_legacy() {
            reply(&results, path, NO_NUMBER, out, |new, out| new.with_text(|text| out.bulk(text.as_bytes())))
        } else {
            out.bulk(array_text(&results).as_bytes());
            Ok(changed(&results))
        }
    })
}

fn array_text(numbers: &[Option<Number>]) -> String {
    let mut array = String::with_capacity(32);
    array.push('[');
    for (index, number) in numbers.iter().enumerate() {
        if index > 0 {
            array.push(',');
        }
        match number {
            Some(number) => number.with_text(|text| array.push_str(text)),
            None => array.push_str("null"),
        }
    }
    array + "]"
}

pub(super) fn append_string(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (path, text) = args.get(3).map_or((ROOT, args[2]), |text| (args[2], text));
    let exists = edit(writer, "json.strappend", args, path, &mut |document, path, budget| {
        let suffix = operand(text, budget)?;
        let View::String(suffix) = suffix.root().view() else { return Err(EXPECTED_STRING) };
        reply(&document.append_string(path, suffix, budget)?, path, NO_STRING, out, write_length)
    })?;
    if exists { Ok(()) } else { Err(NO_KEY) }
}

pub(super) fn append(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() < 4 {
        return Err(wrong_arity(args));
    }
    insert_at(writer, "json.arrappend", args, None, out)
}

pub(super) fn insert(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    insert_at(writer, "json.arrinsert", args, Some(integer(args[3])?), out)
}

fn insert_at(
    writer: &mut Writer<'_>,
    event: &'static str,
    args: Args<'_>,
    index: Option<i64>,
    out: &mut dyn Sink,
) -> Outcome {
    update(writer, event, args, &mut |document, path, budget| {
        let mut elements = SmallVec::<Document, 1>::new();
        for text in &args[3 + usize::from(index.is_some())..] {
            elements.push(Document::parse_within(text, budget)?);
        }
        reply(&document.insert(path, index, &elements, budget)?, path, NO_ARRAY, out, write_length)
    })
}

/// The reply needs no limit, because it is part of one document.
pub(super) fn pop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() > 3 && args[2].eq_ignore_ascii_case(b"format") && integer(args[3]).is_err() {
        return Err(FORMAT_OPTION);
    }
    at_most(args, 4)?;
    // Redis ignores a malformed index.
    let index = args.get(3).and_then(|text| integer(text).ok()).unwrap_or(-1);
    update(writer, "json.arrpop", args, &mut |document, path, budget| {
        let results = document.pop(path, index, budget)?;
        reply(&results, path, NO_ARRAY, out, |element, out| {
            out.bulk_or_null(element.as_ref().map(Document::to_text).as_deref())
        })?;
        Ok(results.iter().flatten().any(Option::is_some).into())
    })
}

pub(super) fn trim(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let first = integer(args[3])?;
    let last = integer(args[4])?;
    update(writer, "json.arrtrim", args, &mut |document, path, budget| {
        reply(&document.trim(path, first, last, budget)?, path, NO_ARRAY, out, write_length)
    })
}

fn update(writer: &mut Writer<'_>, event: &'static str, args: Args<'_>, change: Change<'_>) -> Outcome {
    if edit(writer, event, args, path_or_root(args), change)? { Ok(()) } else { Err(NO_KEY) }
}

/// Replies with all results, or for a legacy path with the last one. It fails only if nothing has changed.
fn reply<T>(
    results: &[Option<T>],
    path: &Path<'_>,
    no_result: Error,
    out: &mut dyn Sink,
    write: fn(&T, &mut dyn Sink),
) -> Result<Edit, Error> {
    if !path.is_legacy() {
        return Ok(reply_all(results, out, write));
    }
    write(results.iter().flatten().next_back().ok_or(no_result)?, out);
    Ok(Edit::Changed)
}

fn reply_all<T>(results: &[Option<T>], out: &mut dyn Sink, write: fn(&T, &mut dyn Sink)) -> Edit {
    out.array(results.len());
    for result in results {
        match result {
            Some(result) => write(result, out),
            None => out.null(),
        }
    }
    changed(results)
}

fn changed<T>(results: &[Option<T>]) -> Edit {
    results.iter().any(Option::is_some).into()
}

fn write_length(length: &usize, out: &mut dyn Sink) {
    out.count(*length);
}
