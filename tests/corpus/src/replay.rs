//! Applies a recording with this build, and compares.

use crate::machine::Machine;
use crate::recording::{Recording, Snapshot};
use anyhow::{Context, Result, bail};
use std::ops::RangeInclusive;

/// Bytes that are shown on each side of a difference.
const SHOWN_BYTES: usize = 120;

/// Applies the log from its first entry, and again from each snapshot up to the next one.
///
/// # Errors
/// The first entry with another outcome, or the first snapshot with other bytes.
pub fn replay(recording: &Recording) -> Result<()> {
    let last = recording.entries.len() - 1;
    apply(recording, Machine::new(recording), 0..=last).with_context(|| recording.name.clone())?;
    let ends = recording.snapshots.iter().skip(1).map(|next| next.index).chain([last]);
    for (Snapshot { index, content }, end) in recording.snapshots.iter().zip(ends) {
        let continued = Machine::restore(recording, content).and_then(|machine| {
            compare(content, &machine.snapshot()).context("the loaded state differs")?;
            apply(recording, machine, index + 1..=end)
        });
        continued.with_context(|| format!("{}, from the snapshot at entry {index}", recording.name))?;
    }
    Ok(())
}

fn apply(recording: &Recording, mut machine: Machine, indexes: RangeInclusive<usize>) -> Result<()> {
    for index in indexes {
        let entry = &recording.entries[index];
        let shown = || entry.content[..entry.content.len().min(2 * SHOWN_BYTES)].escape_ascii();
        let outcome = machine.apply(index, entry).and_then(|outcome| compare(&entry.outcome, &outcome));
        outcome.with_context(|| format!("entry {index} has another outcome: {}", shown()))?;
        if let Some(snapshot) = recording.snapshots.iter().find(|snapshot| snapshot.index == index) {
            compare(&snapshot.content, &machine.snapshot())
                .with_context(|| format!("the state after entry {index} is not that of the snapshot"))?;
        }
    }
    Ok(())
}

fn compare(recorded: &[u8], now: &[u8]) -> Result<()> {
    if recorded == now {
        return Ok(());
    }
    let at = recorded.iter().zip(now).take_while(|(recorded, now)| recorded == now).count();
    let around = |bytes: &[u8]| {
        bytes[at.saturating_sub(SHOWN_BYTES)..bytes.len().min(at + SHOWN_BYTES)].escape_ascii().to_string()
    };
    bail!("at byte {at}\n  recorded: {}\n  now:      {}", around(recorded), around(now))
}
