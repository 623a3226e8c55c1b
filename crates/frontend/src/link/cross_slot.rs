//! What a leader does for the batches whose commands may use several slots.

use super::Link;
use super::batch::{ENABLING_INTERVAL, ENABLING_TIMEOUT};
use kvorum_connection::executor::CommandRuns;
use kvorum_keyspace::{Slot, argv, slot_of};
use kvorum_node::Shard;

/// Whether `cross-slot` is on. An endpoint may learn of that before this server does, so a refusal takes a while.
pub(super) async fn is_enabled(link: &Link) -> bool {
    let deadline = tokio::time::Instant::now() + ENABLING_TIMEOUT;
    while !link.port().server.links.accepts_cross_slot() {
        if tokio::time::Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(ENABLING_INTERVAL).await;
    }
    true
}

/// The slots of the reads among validated commands.
pub(super) fn read_slots(commands: &CommandRuns, mut packed: &[u8]) -> Vec<Slot> {
    let mut slots = Vec::new();
    for command in commands.runs().flat_map(|(command, times)| std::iter::repeat_n(command, times)) {
        if let Ok(args) = argv::unpack(&mut packed)
            && command.is_read()
        {
            command.for_each_key(&args, &mut |key| slots.push(slot_of(key)));
        }
    }
    slots
}

/// The value of [`Replies::quiet_us`](kvorum_endpoint::Replies::quiet_us) for a batch that has just read these slots.
pub(super) fn quiet_us(shard: &Shard, slots: impl Iterator<Item = Slot>) -> u64 {
    u64::try_from(shard.quiet_for(slots).as_micros()).unwrap_or(u64::MAX)
}
