//! Keeps cross-slot transactions and prepared rounds whole when shards stop at different moments after a mark.
//!
//! Contract: at the mark, every committed epoch and decided round has been applied everywhere. So one that takes effect
//! later has its `Commit` or `Decide` in the entries after the mark too.

use kvorum_cluster::{
    Entry, EpochId, EpochPart, Part, PartName, RoundPart, SessionPart, ShardId, ShardMachine,
};
use std::collections::BTreeMap;

/// An entry in which an epoch or a round was decided, or took effect on a shard.
#[derive(Debug)]
pub(super) struct EpochStep {
    name: Name,
    shard: ShardId,
    index: u64,
    /// For a decision, the shards that have effects, and the names of their steps.
    receivers: Option<Vec<(ShardId, Name)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Name {
    Epoch {
        group: u64,
        term: u64,
        number: u64,
    },
    /// A round is named after its first part.
    Part(PartName),
}

impl From<EpochId> for Name {
    fn from(EpochId { group, term, number, .. }: EpochId) -> Name {
        Name::Epoch { group, term, number }
    }
}

/// The first entry that each of these shards must not apply.
pub(super) type Stops = BTreeMap<ShardId, u64>;

/// The steps in an entry that was just applied. `locked` is the epoch and ID of the lock before it.
pub(super) fn steps_in<'a>(
    entry: Entry<'a>,
    (shard, index): (ShardId, u64),
    locked: Option<(EpochId, u64)>,
    after: &'a ShardMachine,
) -> impl Iterator<Item = EpochStep> {
    let step = move |name, receivers| Some(EpochStep { name, shard, index, receivers });
    entry.parts().filter_map(move |part| match part.ok()? {
        Part::Epoch(part) => match *part {
            EpochPart::Finish(it) if it.has_effects() && locked == Some((it.epoch, it.lock)) => {
                step(it.epoch.into(), None)
            }
            EpochPart::Commit { epoch, deliveries, .. } if after.epochs().has_committed(epoch) => {
                let others = deliveries.iter().filter(|it| it.shard != shard && it.has_effects());
                step(epoch.into(), Some(others.map(|it| (it.shard, epoch.into())).collect()))
            }
            _ => None,
        },
        Part::Round(part) => match *part {
            RoundPart::Decide { parts, .. } if after.rounds().is_queued(parts[0]) => {
                step(Name::Part(parts[0]), Some(parts.iter().map(|it| (it.shard, Name::Part(*it))).collect()))
            }
            _ => None,
        },
        Part::Session(SessionPart::Batch { options, .. }) => {
            let order = options.run.filter(|order| !after.rounds().is_prepared(order.id))?;
            step(Name::Part(PartName { shard, id: order.id }), None)
        }
        _ => None,
    })
}

/// Where shards have to stop so that each epoch and round of these steps is on all its shards or on none.
pub(super) fn stops<'a>(steps: impl Iterator<Item = &'a EpochStep> + Clone) -> Stops {
    let mut decisions = BTreeMap::new();
    for step in steps.clone() {
        decisions.extend(step.receivers.iter().flatten().map(|(_, name)| (*name, step.name)));
    }
    let mut epochs: BTreeMap<Name, Vec<&EpochStep>> = BTreeMap::new();
    for step in steps {
        epochs.entry(*decisions.get(&step.name).unwrap_or(&step.name)).or_default().push(step);
    }
    // A round that no shard has run, such as the flush itself, must not take earlier rounds with it.
    epochs.retain(|name, steps| {
        !matches!(name, Name::Part(_)) || steps.iter().any(|step| step.receivers.is_none())
    });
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
    let has_effects =
        |shard: ShardId| steps.iter().any(|step| step.shard == shard && step.receivers.is_none());
    receivers.is_some_and(|receivers| receivers.iter().all(|(shard, _)| has_effects(*shard)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(number: u64, shard: u16, index: u64, receivers: &[u16]) -> EpochStep {
        let epoch = EpochId { shard: ShardId(0), group: 1, term: 1, number, version: 1 };
        let name = Name::from(epoch);
        let receivers = (shard == 0).then(|| receivers.iter().map(|shard| (ShardId(*shard), name)).collect());
        EpochStep { name, shard: ShardId(shard), index, receivers }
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

    #[test]
    fn shards_stop_before_a_round_that_one_of_them_has_not_run() {
        let id = kvorum_cluster::PartId { group: 1, index: 5, position: 0, salt: 0 };
        let name = |shard| Name::Part(PartName { shard: ShardId(shard), id });
        let run =
            |shard, index| EpochStep { name: name(shard), shard: ShardId(shard), index, receivers: None };
        let receivers = Some(vec![(ShardId(1), name(1)), (ShardId(0), name(0))]);
        let mut steps =
            vec![EpochStep { name: name(1), shard: ShardId(0), index: 10, receivers }, run(1, 20)];
        assert_eq!(stops_of(&steps), [(0, 10), (1, 20)]);
        assert_eq!(stops_of(&steps[..1]), [], "only decided");
        steps.push(run(0, 11));
        assert_eq!(stops_of(&steps), []);
    }
}
