//! JSON.GET and JSON.MGET, which reply with JSON text.

use super::access::{ROOT, budget, document};
use super::errors::{FORMAT_OPTION, NO_PATH};
use crate::command::series::wrong_arity;
use crate::{Args, Error, Outcome, Reader, Sink};
use kvorum_json::{Budget, Document, Output, Path, Style};
use smallvec::SmallVec;
use std::collections::BTreeSet;

/// The arguments of JSON.GET. Options and paths may come in any order.
#[derive(Default)]
pub(super) struct Request<'a> {
    pub(super) paths: SmallVec<&'a [u8], 2>,
    pub(super) style: Style<'a>,
}

impl<'a> Request<'a> {
    pub(super) fn parse(args: Args<'a>) -> Result<Request<'a>, Error> {
        let mut request = Request::default();
        let mut words = args[2..].iter().copied();
        while let Some(word) = words.next() {
            let is = |option: &[u8]| word.eq_ignore_ascii_case(option);
            let mut value = || words.next().ok_or_else(|| wrong_arity(args));
            match word {
                _ if is(b"indent") => request.style.indent = value()?,
                _ if is(b"newline") => request.style.newline = value()?,
                _ if is(b"space") => request.style.space = value()?,
                _ if is(b"noescape") => {}
                _ if is(b"format") && value().is_ok() => return Err(FORMAT_OPTION),
                path => request.paths.push(path),
            }
        }
        if request.paths.is_empty() {
            request.paths.push(ROOT);
        }
        Ok(request)
    }
}

pub(super) fn get(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let Request { paths, style } = Request::parse(args)?;
    let Some(document) = document(reader, args[1])? else {
        out.null();
        return Ok(());
    };
    let budget = &mut budget(reader.keyspace(), args);
    let is_legacy = paths.iter().all(|path| Path::is_legacy_text(path));
    let mut output_of =
        |path| output(&document, &Path::parse(path, budget)?, is_legacy, budget)?.ok_or(NO_PATH);
    let output = if let [path] = paths[..] {
        output_of(path)?
    } else {
        let mut seen = BTreeSet::new();
        let mut members = Vec::new();
        for path in paths.into_iter().filter(|path| seen.insert(*path)) {
            members.push((path, output_of(path)?));
        }
        Output::Object(members)
    };
    out.bulk(&output.print(style, budget)?);
    Ok(())
}

/// A key of another type gives null, and so does a malformed path.
pub(super) fn get_all(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let [_, keys @ .., path] = args else { return Err(wrong_arity(args)) };
    let budget = &mut budget(reader.keyspace(), args);
    let path = match Path::parse(path, budget) {
        Err(kvorum_json::Error::PathSyntax { .. }) => None,
        other => Some(other?),
    };
    let mut texts = vec![None; keys.len()];
    for (key, text) in keys.iter().zip(&mut texts) {
        if let Ok(Some(document)) = document(reader, key)
            && let Some(path) = &path
            && let Some(output) = output(&document, path, path.is_legacy(), budget)?
        {
            *text = Some(output.print(Style::default(), budget)?);
        }
    }
    out.array(texts.len());
    for text in texts {
        out.bulk_or_null(text.as_deref());
    }
    Ok(())
}

fn output<'a>(
    document: &'a Document,
    path: &Path<'_>,
    is_legacy: bool,
    budget: &mut Budget,
) -> Result<Option<Output<'a>>, Error> {
    if is_legacy {
        Ok(document.first(path, budget)?.map(Output::Value))
    } else {
        Ok(Some(Output::Array(document.select(path, budget)?)))
    }
}
