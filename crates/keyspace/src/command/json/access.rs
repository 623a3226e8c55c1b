//! How the commands get their documents, budgets and arguments.

use super::errors::{BAD_INTEGER, WRONG_KEY_TYPE};
use crate::access::module::{Edit, ModuleEvent};
use crate::command::{number, series::wrong_arity};
use crate::{Args, Error, Feature, FeatureLevel, Keyspace, Reader, Writer};
use kvorum_json::{Budget, Document, Path};
use std::borrow::Cow;

/// The path of a command that has none.
pub(super) const ROOT: &[u8] = b".";

/// A command may take this many times its own size without free memory, as other writes may store their arguments.
const ARGUMENT_FACTOR: usize = 4;
const ARGUMENT_OVERHEAD: usize = 128;

pub(super) fn budget(keyspace: &Keyspace, args: Args<'_>) -> Budget {
    let own_bytes = args.iter().map(|arg| ARGUMENT_FACTOR * (arg.len() + ARGUMENT_OVERHEAD)).sum();
    let scratch_bytes = usize::try_from(keyspace.scratch_bytes()).unwrap_or(usize::MAX);
    let mut budget = Budget::new(
        scratch_bytes.saturating_add(own_bytes),
        keyspace.allowance().bytes().saturating_add(own_bytes),
    );
    if keyspace.rules.level.supports(Feature::MeteredJsonSearch) {
        budget.meter_searches();
    }
    budget
}

/// A read is limited by the server's pool, which cannot reject a write.
pub(super) fn write_budget(writer: &Writer<'_>, args: Args<'_>) -> Budget {
    let mut budget = budget(writer.keyspace(), args);
    if writer.rules().level.supports(Feature::PeakMemory) {
        budget.limit_peak();
    }
    budget
}

pub(super) fn document<'a>(reader: &'a Reader<'_>, key: &[u8]) -> Result<Option<Cow<'a, Document>>, Error> {
    reader.module(key).map_err(|_| WRONG_KEY_TYPE)
}

pub(super) type Change<'a> = &'a mut dyn FnMut(&mut Document, &Path<'_>, &mut Budget) -> Result<Edit, Error>;

/// Changes the document under the first argument. Returns whether the key exists.
pub(super) fn edit(
    writer: &mut Writer<'_>,
    event: &'static str,
    args: Args<'_>,
    path: &[u8],
    change: Change<'_>,
) -> Result<bool, Error> {
    let mut budget = write_budget(writer, args);
    let event = ModuleEvent::notified(event, &args[2..]);
    writer
        .edit_module(args[1], event, |document, _| {
            change(document, &Path::parse(path, &mut budget)?, &mut budget)
        })
        .map_err(|error| if error == Error::WRONG_TYPE { WRONG_KEY_TYPE } else { error })
}

/// The path after the key, or the root.
pub(super) fn path_or_root(args: Args<'_>) -> &[u8] {
    args.get(2).copied().unwrap_or(ROOT)
}

pub(super) fn at_most(args: Args<'_>, count: usize) -> Result<(), Error> {
    if args.len() > count { Err(wrong_arity(args)) } else { Ok(()) }
}

pub(super) fn integer(text: &[u8]) -> Result<i64, Error> {
    number::parse(text).ok_or(BAD_INTEGER)
}

/// Parses a value that is not stored as it is. Redis gives only these syntax errors an error code.
pub(super) fn operand(text: &[u8], budget: &mut Budget) -> Result<Document, Error> {
    Document::parse_within(text, budget).map_err(|error| match error {
        kvorum_json::Error::Syntax(text) => Error::owned(format!("ERR {text}")),
        other => other.into(),
    })
}
