//! Adds the compaction rules and their open buckets to dumped time series.
//!
//! The reads are not atomic with DUMP. A write in between makes the importer copy the key again.

use std::collections::BTreeSet;

use kvorum_keyspace::SeriesRule;
use kvorum_resp::client::Reply;
use parking_lot::Mutex;

use super::{field, optional_text, read_reply, sample};
use crate::destination::route::Router;
use crate::error::{Result, ServerError};
use crate::format::input::Input;
use crate::format::rdb::Entry;
use crate::format::value::{self, UNREADABLE_SERIES, Value};
use crate::net::connection::Connection;
use crate::report::{quoted, warn};
use crate::selection::rules::RuleFilter;

pub(in crate::import::live) struct RuleReader {
    /// The option of TS.INFO that returns the rules in a format that the target reads. `None` unless the source is a Kvorum.
    info_option: Option<&'static [u8]>,
    /// The destinations whose estimated buckets have been reported, with their databases.
    reported: Mutex<BTreeSet<(u32, Vec<u8>)>>,
}

impl RuleReader {
    pub(in crate::import::live) fn new(is_kvorum: bool, router: &Router) -> RuleReader {
        let option = if router.redis_version.is_some() { b"RULES" } else { b"STATE" };
        RuleReader { info_option: is_kvorum.then_some(option), reported: Mutex::default() }
    }

    /// Completes series of the connection's database, in at most two round trips.
    pub(in crate::import::live) fn complete(
        &self,
        connection: &mut Connection,
        filter: RuleFilter<'_>,
        entries: &mut [Entry],
    ) -> Result<()> {
        for entry in entries.iter() {
            connection.client.queue(&[b"TS.INFO", &entry.key[..]]);
        }
        let mut sources = Vec::new();
        for entry in entries {
            if set_rules(entry, &read_reply(connection, "TS.INFO")?) {
                sources.push(entry);
            }
        }
        if let Some(option) = self.info_option {
            read_buckets(connection, option, sources)
        } else {
            self.recover_buckets(connection, filter, sources)
        }
    }

    fn recover_buckets(
        &self,
        connection: &mut Connection,
        filter: RuleFilter<'_>,
        sources: Vec<&mut Entry>,
    ) -> Result<()> {
        for entry in &sources {
            for destination in kept_destinations(entry, filter).flatten() {
                connection.client.queue(&[&b"TS.GET"[..], destination, b"LATEST"]);
            }
            connection.client.queue(&[b"TS.GET", &entry.key[..]]);
        }
        for entry in sources {
            let mut results = Vec::new();
            for destination in kept_destinations(entry, filter) {
                results.push(if destination.is_some() {
                    sample(&read_reply(connection, "TS.GET")?)
                } else {
                    None
                });
            }
            let newest = sample(&read_reply(connection, "TS.GET")?);
            let dumped = entry.value.series().map(|series| series.head.newest());
            // A later write explains a mismatch, and causes another copy.
            let has_changed = newest.zip(dumped).is_some_and(|(now, then)| now != then && !now.1.is_nan());
            let Value::Dump(dump) = &mut entry.value else { continue };
            for destination in dump.recover_buckets(&results)? {
                if !has_changed && self.reported.lock().insert((entry.db, destination.clone())) {
                    warn(format_args!(
                        "the open bucket of the compaction rule {} to {} is estimated, so one sample of the destination may be \
                         inexact; PSYNC and RDB files keep it exactly",
                        quoted(&entry.key),
                        quoted(&destination)
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The destination of each rule, or `None` if the target cannot keep the rule.
fn kept_destinations<'a>(entry: &'a Entry, filter: RuleFilter<'a>) -> impl Iterator<Item = Option<&'a [u8]>> {
    let rules = entry.value.series().into_iter().flat_map(|series| &series.head.rules);
    rules.map(move |rule| {
        filter.refusal(entry.db, [&entry.key, &rule.destination]).is_none().then_some(&rule.destination[..])
    })
}

/// Gives a series the rules that TS.INFO lists. Returns whether their open buckets are still missing.
fn set_rules(entry: &mut Entry, info: &Reply) -> bool {
    let listed = field(info, "rules").elements().iter().map(|rule| {
        let [destination, duration, aggregator, align] = rule.elements() else { return None };
        SeriesRule::new(destination.bytes(), aggregator.bytes(), duration.integer()?, align.integer()?)
    });
    let Some(listed) = listed.collect::<Option<Vec<_>>>() else {
        entry.value = Value::Unsupported(UNREADABLE_SERIES.to_owned());
        return false;
    };
    let Some(series) = entry.value.series_mut() else { return false };
    series.has_verified_rules = true;
    series.head.source = optional_text(field(info, "sourceKey")).map(<[u8]>::to_vec);
    // Kvorum dumps its rules at feature level 2.
    let dumped = std::mem::replace(&mut series.head.rules, listed);
    let lacks_buckets = dumped.is_empty() && !series.head.rules.is_empty();
    adopt(&mut series.head.rules, dumped);
    lacks_buckets
}

/// Asks Kvorum for its running aggregates.
fn read_buckets(connection: &mut Connection, option: &[u8], sources: Vec<&mut Entry>) -> Result<()> {
    for entry in &sources {
        connection.client.queue(&[b"TS.INFO", &entry.key[..], option]);
    }
    for entry in sources {
        let Reply::String(payload) = read_reply(connection, "TS.INFO")? else { continue };
        let len = payload.len() as u64;
        let mut shown = value::read_dump(&mut Input::with_len(&payload[..], len), len)
            .map_err(ServerError::UnreadableDump)?;
        if let Some((series, shown)) = entry.value.series_mut().zip(shown.series_mut()) {
            adopt(&mut series.head.rules, std::mem::take(&mut shown.head.rules));
        }
    }
    Ok(())
}

/// Replaces active rules by the stored ones, which have open buckets but may be inactive.
fn adopt(active: &mut [SeriesRule], stored: Vec<SeriesRule>) {
    for rule in stored {
        if let Some(own) = active.iter_mut().find(|own| own.destination == rule.destination) {
            *own = rule;
        }
    }
}
