//! Keeps cross-slot transactions whole when shards stop at different moments after a mark.
//!
//! Contract: at the mark, every committed epoch has been applied everywhere. So an epoch that takes effect later has
//! its `Commit` in the entries after the mark too.

use kvorum_cluster::{Entry, EpochId, EpochPart, Epochs, Part, ShardId};
use std::collections::BTreeMap;

/// An entry in which an epoch took effect on a shard.
#[derive(Debug)]
pub(super) struct EpochStep {
    epoch: EpochId,
    shard: ShardId,
    index: u64,
    /// For a `Commit`, the other shards that have effects.
    receivers: Option<Vec<ShardId>>,
}

/// The first entry that each of these shards must not apply.
pub(super) type Stops = BTreeMap<ShardId, u64>;

/// The steps in an entry that was just applied. `locked` is the epoch and ID of the lock before it.
pub(super) fn steps_in<'a>(
    entry: Entry<'a>,
    (shard, index): (ShardId, u64),
    locked: Option<(EpochId, u64)>,
    after: &'a Epochs,
) -> impl Iterator<Item = EpochStep> {
    entry.parts().filter_map(move |part| {
        let Ok(Part::Epoch(part)) = part else { return None };
        match *part {
            EpochPart::Finish(it) if it.has_effects() && locked == Some((it.epoch, it.lock)) => {
                Some(EpochStep { epoch: it.epoch, shard, index, receivers: None })
            }
            EpochPart::Commit { epoch, deliveries, .. } if after.has_committed(epoch) => {
                let others = deliveries.iter().filter(|it| it.shard != shard && it.has_effects());
                Some(EpochStep { epoch, shard, index, receivers: Some(others.map(|it| it.shard).collect()) })
            }
            _ => None,
        }
    })
}

/// Where shards have to stop so that each epoch of these steps is on all its shards or on none.
pub(super) fn stops<'a>(steps: impl Iterator<Item = &'a EpochStep>) -> Stops {
    let mut epochs: BTreeMap<_, Vec<&EpochStep>> = BTreeMap::new();
    for step in steps {
        epochs.entry((step.epoch.group, step.epoch.term, step.epoch.number)).or_default().push(step);
    }
    let mut stops = Stops::new();
    // A stop drops the later steps of its shard, which can tear further epochs.
    loop {
        let count = epochs.len();
        epochs.retain(|_, steps| {
            let is_kept = |step: &&EpochStep| stops.get(&step.shard).is_none_or(|stop| step.index < *stop);
            let is_whole = steps.iter().all(is_kept) && has_all_steps(steps);
            for step in steps.iter().filter(|_| !is_whole) {
                let stop = stops.entry(step.shard).or_insert(step.index);
                *stop = step.index.min(*stop);
            }
            is_whole
        });
        if epochs.len() == count {
            return stops;
        }
    }
}

fn has_all_steps(steps: &[&EpochStep]) -> bool {
    let receivers = steps.iter().find_map(|step| step.receivers.as_ref());
    receivers.is_some_and(|shards| shards.iter().all(|shard| steps.iter().any(|step| step.shard == *shard)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(number: u64, shard: u16, index: u64, receivers: &[u16]) -> EpochStep {
        let epoch = EpochId { shard: ShardId(0), group: 1, term: 1, number, version: 1 };
        let receivers = (shard == 0).then(|| receivers.iter().copied().map(ShardId).collect());
        EpochStep { epoch, shard: ShardId(shard), index, receivers }
    }

    fn stops_of(steps: &[EpochStep]) -> Vec<(u16, u64)> {
        stops(steps.iter()).into_iter().map(|(shard, index)| (shard.0, index)).collect()
    }

    #[test]
    fn shards_stop_before_a_torn_epoch_and_those_that_follow_it() {
        let mut steps = vec![step(1, 0, 10, &[1]), step(1, 1, 20, &[])];
        assert_eq!(stops_of(&steps), []);
        // Shard 1 lacks epoch 2, so shard 2 must not have epoch 3.
        steps.extend([step(2, 0, 11, &[1]), step(3, 0, 12, &[2]), step(3, 2, 30, &[])]);
        assert_eq!(stops_of(&steps), [(0, 11), (2, 30)]);
        assert_eq!(stops_of(&[step(1, 1, 20, &[])]), [(1, 20)], "without its commit");
    }
}
