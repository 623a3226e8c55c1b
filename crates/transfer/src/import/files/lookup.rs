//! Looks up the keys of RDB files on the target: to see what `--replace` frees, and what an import has lost.

use super::walk::{Files, Unit};
use crate::destination::Target;
use crate::destination::model::{KeyVerdict, ShardModel};
use crate::destination::route::Router;
use crate::error::{Context, Result, TargetError};
use crate::format::payload::Payload;
use crate::format::rdb::{Entry, Record};
use crate::format::value::{Value, Values};
use crate::import::footprint::Footprint;
use crate::import::progress::Gauge;
use crate::import::replay::on_target;
use crate::net::connection::Connection;
use crate::net::info::Info;
use crate::net::keyspace::PAGE_KEYS;

pub(super) struct KeyLookup<'a> {
    pub(super) files: &'a Files,
    pub(super) target: &'a Target,
    pub(super) router: &'a Router,
    pub(super) gauge: &'a Gauge,
}

impl KeyLookup<'_> {
    pub(super) fn subtract_overwritten(&self, footprint: &mut Footprint) -> Result<()> {
        self.for_each(|shard, entry, bytes| {
            if let Some(bytes) = bytes {
                footprint.subtract_key(shard, entry, bytes);
            }
        })
    }

    /// Fails if the target lacks a key that cannot have expired.
    pub(super) fn verify_present(&self) -> Result<()> {
        let mut count = 0;
        let mut first = None;
        self.for_each(|_, entry, bytes| {
            if bytes.is_none() {
                count += 1;
                first.get_or_insert_with(|| entry.key.clone());
            }
        })?;
        first.map_or(Ok(()), |first| Err(TargetError::KeysMissing { count, first }.into()))
    }

    /// Shows each importable key with its shard and its size there, except missing keys that may have expired.
    fn for_each(&self, mut visit: impl FnMut(usize, &Entry, Option<u64>)) -> Result<()> {
        let mut leaders = self.target.leaders();
        let mut pages: Vec<Vec<Entry>> = leaders.iter().map(|_| Vec::new()).collect();
        let mut look_up = |shard: usize, page: Vec<Entry>| -> Result<()> {
            let sizes = leaders[shard].run(|connection| sizes_of(connection, &page))?;
            let now_ms = leaders[shard].run(|connection| Info::read(connection, &["server"]))?.time_ms();
            for (entry, bytes) in page.iter().zip(sizes) {
                if bytes.is_some() || !entry.may_expire_by(now_ms) {
                    visit(shard, entry, bytes);
                }
            }
            Ok(())
        };
        let mut model = ShardModel::new(self.router.value_limits, 1);
        self.files.walk(Values::Keep, self.gauge, |_, _, unit| {
            let Unit::Record(Record::Key(entry)) = unit else { return Ok(()) };
            let Some(mut entry) = on_target(self.router, entry) else { return Ok(()) };
            let is_rejected = matches!(model.measure(&entry)?, KeyVerdict::Rejected(_));
            if is_rejected || entry.has_expired(self.router.value_limits.now_ms) {
                return Ok(());
            }
            match &mut entry.value {
                Value::Dump(dump) => dump.body = Payload::default(),
                Value::Text(text) => *text = Vec::new(),
                Value::Unsupported(_) => {}
            }
            let shard = self.router.shard_of(entry.db, &entry.key);
            let page = &mut pages[shard];
            if page.len() == PAGE_KEYS || page.first().is_some_and(|first| first.db != entry.db) {
                look_up(shard, std::mem::take(page))?;
            }
            page.push(entry);
            Ok(())
        })?;
        pages.into_iter().enumerate().try_for_each(|(shard, page)| look_up(shard, page))
    }
}

/// MEMORY USAGE of keys in one database.
fn sizes_of(connection: &mut Connection, page: &[Entry]) -> Result<Vec<Option<u64>>> {
    connection.select(page.first().map_or(0, |entry| entry.db))?;
    for entry in page {
        connection.client.queue(&[b"MEMORY".as_slice(), b"USAGE", &entry.key]);
    }
    let sizes: Result<_> = page.iter().map(|_| Ok(connection.client.read_reply()?.integer())).collect();
    sizes.on_server("MEMORY USAGE", &connection.address)
}
