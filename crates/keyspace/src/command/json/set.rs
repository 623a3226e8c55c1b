//! Writes that can create or delete a key.

use super::access::{at_most, edit, path_or_root, write_budget};
use super::errors::{NOT_AT_ROOT, WRONG_KEY_TYPE};
use crate::access::module::{Edit, ModuleEvent};
use crate::command::series::wrong_arity;
use crate::{Args, Error, Outcome, Sink, Writer};
use kvorum_json::{Budget, Condition, Document, Path};
use kvorum_value::ModuleType;
use std::collections::{BTreeMap, btree_map::Entry};

pub(super) fn set(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let condition = match args[4..] {
        [] => Condition::Always,
        [option] if option.eq_ignore_ascii_case(b"nx") => Condition::IfAbsent,
        [option] if option.eq_ignore_ascii_case(b"xx") => Condition::IfPresent,
        _ => return Err(Error::SYNTAX),
    };
    // Unlike an edit, a replacement frees a large old document lazily.
    if is_root(args[2])
        && condition != Condition::IfAbsent
        && let Ok(Some(old_bytes)) = writer.module::<Document>(args[1]).map(|old| Some(old?.allocated()))
    {
        let budget = &mut write_budget(writer, args);
        let value = Document::parse_within(args[3], budget)?;
        budget.resize(old_bytes, value.allocated())?;
        writer.put_module(args[1], ModuleEvent::notified("json.set", &args[2..]), value)?;
        return ok_or_null(true, out);
    }
    store(writer, "json.set", args, condition, out, Document::set)
}

pub(super) fn merge(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() > 4 {
        return Err(Error::SYNTAX);
    }
    let merge: Store = |document, path, patch, _, budget| document.merge(path, patch, budget);
    store(writer, "json.merge", args, Condition::Always, out, merge)
}

type Store =
    fn(&mut Document, &Path<'_>, &Document, Condition, &mut Budget) -> Result<bool, kvorum_json::Error>;

/// Runs `change` on an existing document, or creates one.
fn store(
    writer: &mut Writer<'_>,
    event: &'static str,
    args: Args<'_>,
    condition: Condition,
    out: &mut dyn Sink,
    change: Store,
) -> Outcome {
    let mut is_stored = false;
    let exists = edit(writer, event, args, args[2], &mut |document, path, budget| {
        is_stored = change(document, path, &Document::parse_within(args[3], budget)?, condition, budget)?;
        Ok(is_stored.into())
    })?;
    if !exists {
        let budget = &mut write_budget(writer, args);
        let value = Document::parse_within(args[3], budget)?;
        if condition != Condition::IfPresent {
            admit_creation(args[2], &value, budget)?;
            writer.put_module(args[1], ModuleEvent::notified(event, &args[2..]), value)?;
            is_stored = true;
        }
    }
    ok_or_null(is_stored, out)
}

fn is_root(path: &[u8]) -> bool {
    matches!(path, b"$" | b".")
}

fn admit_creation(path: &[u8], value: &Document, budget: &mut Budget) -> Outcome {
    if !is_root(path) {
        return Err(NOT_AT_ROOT);
    }
    Ok(budget.resize(0, value.allocated())?)
}

/// Works on clones, so an error changes nothing. As in Redis, a value whose parent did not exist before the command is skipped.
pub(super) fn set_all(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (triples, []) = args[1..].as_chunks::<3>() else { return Err(wrong_arity(args)) };
    let budget = &mut write_budget(writer, args);
    let mut drafts = BTreeMap::new();
    let mut stored = Vec::new();
    for triple @ [key, path, text] in triples {
        let original = writer.module::<Document>(key).map_err(|_| WRONG_KEY_TYPE)?;
        let value = Document::parse_within(text, budget)?;
        let Some(original) = original else {
            admit_creation(path, &value, budget)?;
            drafts.insert(*key, value);
            stored.push(triple);
            continue;
        };
        let path = Path::parse(path, budget)?;
        let draft = match drafts.entry(*key) {
            Entry::Vacant(entry) => entry.insert(original.draft(1, budget)?),
            Entry::Occupied(entry) if original.can_set(&path, budget)? => entry.into_mut(),
            Entry::Occupied(_) => continue,
        };
        if draft.set(&path, &value, Condition::Always, budget)? {
            stored.push(triple);
        }
    }
    for [key, detail @ ..] in &stored {
        commit(writer, key, ModuleEvent::notified("json.mset", detail), &drafts[key])?;
    }
    ok_or_null(stored.len() == triples.len(), out)
}

/// An existing key is edited, so that snapshots are charged only for the parts that the draft has copied.
fn commit(writer: &mut Writer<'_>, key: &[u8], event: ModuleEvent<'_>, draft: &Document) -> Outcome {
    let exists = writer.edit_module(key, event, |document: &mut Document, _| {
        document.clone_from(draft);
        Ok(Edit::Changed)
    })?;
    if exists { Ok(()) } else { writer.put_module(key, event, draft.clone()) }
}

/// Deletes the key with the root, or with the root's last element or member.
pub(super) fn delete(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    at_most(args, 3)?;
    let mut count = 0;
    edit(writer, "json.del", args, path_or_root(args), &mut |document, path, budget| {
        count = if path.is_root() { 1 } else { document.delete(path, budget)? };
        Ok(match count {
            0 => Edit::Unchanged,
            _ if path.is_root() || document.root().length() == 0 => Edit::Delete,
            _ => Edit::Changed,
        })
    })?;
    out.count(count);
    Ok(())
}

fn ok_or_null(is_ok: bool, out: &mut dyn Sink) -> Outcome {
    if is_ok {
        out.ok();
    } else {
        out.null();
    }
    Ok(())
}
