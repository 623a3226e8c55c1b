//! The commands and the client of a prepared part, as another leader needs them to run it.
//! `crates/cluster/FORMATS.md` describes the bytes.

use kvorum_keyspace::argv::{self, put_text, put_varint, take_text, take_varint};
use kvorum_keyspace::command::routed;
use kvorum_keyspace::{Keyspace, lookup};
use kvorum_replica::Batch;
use std::collections::BTreeSet;

const TOUCHES: u8 = 1;
const CROSSES_SLOTS: u8 = 2;

/// What the sink of a part must know about its client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartClient {
    /// The name of its user, whose permissions apply to the commands of its scripts.
    pub user: Vec<u8>,
    /// Whether it speaks RESP3.
    pub is_resp3: bool,
    /// See [`Sink::crosses_slots`](kvorum_keyspace::Sink::crosses_slots).
    pub crosses_slots: bool,
}

pub(super) fn encode(batch: &Batch, client: &PartClient, keyspace: &Keyspace) -> Vec<u8> {
    const HEAD_BYTES: usize = 16;
    let mut scripts = BTreeSet::new();
    if batch.runs_lua() {
        for (command, _, args) in batch.commands() {
            routed::for_each_local_script(keyspace, command, &args, &mut |source| {
                if !scripts.contains(source) {
                    scripts.insert(source.to_vec());
                }
            });
        }
    }
    let mut out = Vec::with_capacity(HEAD_BYTES + client.user.len() + batch.size_bytes() + batch.len());
    out.push(
        if batch.touches() { TOUCHES } else { 0 } | if client.crosses_slots { CROSSES_SLOTS } else { 0 },
    );
    put_text(&mut out, &client.user);
    put_varint(&mut out, scripts.len() as u64);
    for source in &scripts {
        put_text(&mut out, source);
    }
    for item in batch.iter() {
        put_varint(&mut out, item.db.into());
        out.extend_from_slice(item.packed);
    }
    out
}

/// Also gives the replica the scripts that only the former leader had.
pub(super) fn decode(mut payload: &[u8], is_resp3: bool, keyspace: &Keyspace) -> Option<(Batch, PartClient)> {
    let rest = &mut payload;
    let flags = *rest.split_off_first()?;
    let client =
        PartClient { user: take_text(rest)?.to_vec(), is_resp3, crosses_slots: flags & CROSSES_SLOTS != 0 };
    for _ in 0..take_varint(rest).ok()? {
        routed::cache_local_script(keyspace, take_text(rest)?);
    }
    let mut batch = Batch::new();
    batch.leave_untouched(flags & TOUCHES == 0);
    while !rest.is_empty() {
        let db = take_varint(rest).ok()?.try_into().ok()?;
        let args = argv::unpack(rest).ok()?;
        batch.push(lookup(args.first()?)?.resolve(&args).ok()?, db, &args);
    }
    Some((batch, client))
}
