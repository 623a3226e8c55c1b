//! Error messages that released servers match on. They are part of the protocol.

pub(crate) const NO_LEADER: &str = "the meta group has no leader";
pub(crate) const NOT_LEADER: &str = "this server does not lead the meta group";
pub(crate) const LEFT: &str = "this server has left the cluster";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LeaderTransferError::*;

    #[test]
    fn messages_that_released_servers_match_are_frozen() {
        assert_eq!(NO_LEADER, "the meta group has no leader");
        assert_eq!(NOT_LEADER, "this server does not lead the meta group");
        assert_eq!(LEFT, "this server has left the cluster");
        assert_eq!(NoSuchShard.to_string(), "there is no such shard");
        assert_eq!(NoLeader.to_string(), "the shard has no leader now");
        assert_eq!(NoTarget.to_string(), "no other replica can take over now");
        assert_eq!(NotReady.to_string(), "that replica cannot take over now");
        assert_eq!(InProgress.to_string(), "the shard is being handed over already");
    }
}
