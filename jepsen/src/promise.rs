//! The promises that the scenarios test; see `docs/reference/consistency.md`.

/// About writes.
pub(crate) const WRITES: &str =
    "A write that was acknowledged is not lost, as far as the cluster's durability reaches.";
/// About reads.
pub(crate) const READS: &str = "Reads on the leader are linearizable: they see every write that was acknowledged, by whomever, before they were sent.";
/// About expiry.
pub(crate) const EXPIRY: &str = "Expiry is decided by the log's clock, alike on every replica. A key that was seen as expired does not come back.";
/// About errors.
pub(crate) const ERRORS: &str = "A definite error means: this command did not run and will not. An indefinite one means that nobody can know.";
/// About connections.
pub(crate) const REPLIES: &str =
    "The commands of a connection run in the order they were sent, and replies come in that order.";
/// About SCAN.
pub(crate) const SCAN: &str = "What is there from beginning to end of a scan is returned at least once.";
/// About changes of a cluster's members.
pub(crate) const MEMBERS: &str = "Every change of a shard's members is a joint change in its log, one at a time; nothing acknowledged is lost by that itself.";
