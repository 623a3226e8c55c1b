//! Decides whether a server still has the data that the import has been reading. Pure.

use super::info::ServerInfo;

/// The dataset of one master. An ID that the server hides is empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SourceIdentity {
    kvorum_history: String,
    run_id: String,
    replication_id: String,
    /// The target may hold writes up to this replication offset, so a successor must have them too.
    pub(super) copied_offset: u64,
}

impl SourceIdentity {
    pub(super) fn of(info: &ServerInfo, copied_offset: u64) -> SourceIdentity {
        SourceIdentity {
            kvorum_history: kvorum_history(info),
            run_id: info.text("run_id").to_owned(),
            replication_id: info.text("master_replid").to_owned(),
            copied_offset,
        }
    }

    /// Whether a restart would be invisible.
    pub(super) fn is_hidden(&self) -> bool {
        self.run_id.is_empty() && self.replication_id.is_empty()
    }

    /// Whether a successor cannot prove that it has this server's data.
    pub(super) fn hides_history(&self) -> bool {
        self.replication_id.is_empty() && self.kvorum_history.is_empty()
    }

    /// Accepts a replication ID that the same server has announced, unless its INFO would never confirm it.
    pub(super) fn rename(&mut self, replication_id: &str) {
        if !self.replication_id.is_empty() {
            replication_id.clone_into(&mut self.replication_id);
        }
    }

    /// Whether this is the same server, or a successor that has lost nothing.
    pub(super) fn is_continued_by(&self, info: &ServerInfo) -> bool {
        if !self.kvorum_history.is_empty() {
            return self.kvorum_history == kvorum_history(info);
        }
        let has_same_run_id = self.run_id == info.text("run_id");
        let has_copied_writes = |offset: Option<u64>| offset.unwrap_or(0) >= self.copied_offset;
        if self.replication_id.is_empty() {
            return has_same_run_id;
        }
        if self.replication_id == info.text("master_replid") {
            return has_copied_writes(info.offset());
        }
        let previous_id = info.text("master_replid2");
        if self.replication_id == previous_id {
            // A restart from an old RDB file also keeps the previous ID, but leaves that history too early.
            return has_copied_writes(info.number("second_repl_offset").map(|next| next.saturating_sub(1)));
        }
        // A master takes an unrelated ID whenever it creates or frees its backlog.
        let was_promoted = previous_id.bytes().any(|digit| digit != b'0');
        has_same_run_id && !self.run_id.is_empty() && !info.is_replica() && !was_promoted
    }

    /// Whether another server has shared this one's history up to some point.
    pub(super) fn is_parent_of(&self, info: &ServerInfo) -> bool {
        !self.replication_id.is_empty() && self.replication_id == info.text("master_replid2")
    }

    /// The form in the target's marker. Persisted and frozen.
    pub(super) fn encode(&self) -> String {
        format!("{},{},{},{}", self.kvorum_history, self.run_id, self.replication_id, self.copied_offset)
    }

    pub(super) fn decode(text: &str) -> Option<SourceIdentity> {
        let mut fields = text.split(',').map(str::to_owned);
        Some(SourceIdentity {
            kvorum_history: fields.next()?,
            run_id: fields.next()?,
            replication_id: fields.next()?,
            copied_offset: fields.next()?.parse().ok()?,
        })
    }
}

/// A shard recovery keeps the cluster's ID, but can lose writes. Empty for Redis.
fn kvorum_history(info: &ServerInfo) -> String {
    let cluster_id = info.text("kvorum_cluster_id");
    match info.number("kvorum_shard_recoveries") {
        None | Some(0) => cluster_id.to_owned(),
        Some(recoveries) => format!("{cluster_id}/{recoveries}"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::info::tests::info;
    use super::*;

    #[test]
    fn only_a_server_with_all_copied_writes_continues_the_source() {
        let known = SourceIdentity::of(&info("run_id:a master_replid:x"), 100);
        assert_eq!(SourceIdentity::decode(&known.encode()).as_ref(), Some(&known));
        for (event, fields, expected) in [
            ("reconnect", "run_id:a master_replid:x master_repl_offset:100", true),
            ("first replica", "run_id:a master_replid:y master_replid2:000", true),
            ("failover", "run_id:b master_replid:y master_replid2:x second_repl_offset:101", true),
            ("old RDB file", "run_id:b master_replid:y master_replid2:x second_repl_offset:100", false),
            ("restart", "run_id:b master_replid:y master_replid2:000", false),
            ("full resync", "run_id:a role:slave master_replid:y master_replid2:000", false),
            ("full resync and promotion", "run_id:a master_replid:z master_replid2:y", false),
            ("no INFO", "", false),
        ] {
            assert_eq!(known.is_continued_by(&info(fields)), expected, "{event}");
        }
    }

    #[test]
    fn any_leader_continues_a_kvorum_cluster() {
        let known = SourceIdentity::of(&info("kvorum_cluster_id:c run_id:a master_replid:1"), 0);
        assert!(known.is_continued_by(&info("kvorum_cluster_id:c run_id:b master_replid:2")));
        assert!(!known.is_continued_by(&info("kvorum_cluster_id:d run_id:a master_replid:1")));
    }
}
