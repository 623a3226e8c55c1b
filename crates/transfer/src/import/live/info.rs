//! What a source server reports about itself. Managed services and ACLs hide parts of INFO, so every field is optional.

use std::collections::HashMap;

use crate::error::Result;
use crate::net::access::Address;
use crate::net::connection::Connection;

const SECTIONS: [&str; 5] = ["server", "replication", "persistence", "stats", "keyspace"];

#[derive(Clone, Default)]
pub(super) struct ServerInfo(HashMap<String, String>);

/// What a server's own counters prove about an interval. For several servers, the greatest value applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum WriteActivity {
    Quiet,
    Unknown,
    Written,
}

impl ServerInfo {
    pub(super) fn read(connection: &mut Connection) -> Result<ServerInfo> {
        let mut text = String::new();
        match connection.call_if_allowed(&["INFO"])? {
            Some(reply) => text = reply.text(),
            None => {
                for section in SECTIONS {
                    text.extend(connection.call_if_allowed(&["INFO", section])?.map(|reply| reply.text()));
                }
            }
        }
        let mut info = ServerInfo::parse(&text);
        if info.text("role").is_empty() || info.offset().is_none() {
            info.read_role(connection)?;
        }
        Ok(info)
    }

    pub(super) fn parse(text: &str) -> ServerInfo {
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        ServerInfo(fields.map(|(name, value)| (name.to_owned(), value.trim_end().to_owned())).collect())
    }

    /// Fills in the replication section from other commands.
    fn read_role(&mut self, connection: &mut Connection) -> Result<()> {
        let mut set = |name: &str, value: &str| _ = self.0.insert(name.to_owned(), value.to_owned());
        let Some(role) = connection.call_if_allowed(&["ROLE"])? else {
            let hello = connection.call_if_allowed(&["HELLO", "2"])?;
            if hello.is_some_and(|hello| hello.elements().iter().any(|word| word.bytes() == b"replica")) {
                set("role", "slave");
            }
            return Ok(());
        };
        let number =
            |index| role.element(index).integer::<u64>().map(|it| it.to_string()).unwrap_or_default();
        if role.element(0).bytes() == b"slave" {
            set("role", "slave");
            set("master_link_status", if role.element(3).bytes() == b"connected" { "up" } else { "down" });
            set("master_repl_offset", &number(4));
        } else {
            set("master_repl_offset", &number(1));
        }
        Ok(())
    }

    /// Empty if the field is hidden.
    pub(super) fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    pub(super) fn offset(&self) -> Option<u64> {
        self.number("master_repl_offset")
    }

    pub(super) fn is_kvorum(&self) -> bool {
        !self.text("kvorum_version").is_empty()
    }

    pub(super) fn is_replica(&self) -> bool {
        self.text("role") == "slave"
    }

    pub(super) fn is_disconnected_replica(&self) -> bool {
        self.is_replica() && self.text("master_link_status") != "up"
    }

    /// The server that a replica follows.
    pub(super) fn master(&self) -> Option<Address> {
        let port = self.text("master_port").parse().ok().filter(|port| *port != 0)?;
        Some(Address { host: self.text("master_host").to_owned(), port })
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = Address> + '_ {
        (0..).map_while(|index| {
            let line = self.text(&format!("slave{index}"));
            let field = |name: &str| line.split(',').find_map(|field| field.strip_prefix(name));
            Some(Address { host: field("ip=")?.to_owned(), port: field("port=")?.parse().ok()? })
        })
    }

    /// Whether the server has a counter of changes that leaves out expired keys.
    pub(super) fn counts_only_writes(&self) -> bool {
        self.number("rdb_changes_since_last_save").is_some() && !self.is_replica() && !self.is_kvorum()
    }

    /// Whether clients have changed data since an earlier report.
    pub(super) fn activity_since(&self, earlier: &ServerInfo) -> WriteActivity {
        let any_changed = |names: &[&str]| names.iter().any(|name| self.text(name) != earlier.text(name));
        let changes = |info: &ServerInfo| info.number("rdb_changes_since_last_save");
        let (Some(before), Some(after)) = (changes(earlier), changes(self)) else {
            return WriteActivity::Unknown;
        };
        // A save resets the counter, and each process has its own.
        if after < before || any_changed(&["run_id", "rdb_last_save_time", "rdb_saves"]) {
            return WriteActivity::Unknown;
        }
        if after == before {
            return WriteActivity::Quiet;
        }
        // A Redis master leaves expired keys out of the counter. Its replicas and Kvorum do not.
        let may_be_expiration = any_changed(&["expired_subkeys", "expired_fields"])
            || self.is_kvorum() && any_changed(&["expired_keys", "evicted_keys"])
            || self.is_replica() && earlier.may_have_ttls();
        if may_be_expiration { WriteActivity::Unknown } else { WriteActivity::Written }
    }

    fn may_have_ttls(&self) -> bool {
        let databases =
            self.0.iter().filter(|(name, _)| name.starts_with("db") && !name.contains("_distrib_"));
        let mut counts = databases.flat_map(|(_, line)| line.split(',').skip(1)).peekable();
        counts.peek().is_none() || counts.any(|count| !count.ends_with("=0"))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::WriteActivity::{Quiet, Unknown, Written};
    use super::*;

    pub(in crate::import::live) fn info(fields: &str) -> ServerInfo {
        ServerInfo::parse(&fields.replace(' ', "\r\n").replace("dirty", "rdb_changes_since_last_save"))
    }

    #[test]
    fn counters_prove_only_what_nothing_else_explains() {
        for (before, after, expected) in [
            ("dirty:5", "dirty:5 expired_keys:9", Quiet),
            ("dirty:5", "dirty:6 expired_keys:9", Written),
            ("", "", Unknown),
            ("dirty:0 rdb_saves:1", "dirty:0 rdb_saves:2", Unknown),
            ("dirty:5 run_id:a", "dirty:5 run_id:b", Unknown),
            ("dirty:5", "dirty:6 kvorum_version:1", Written),
            ("dirty:5", "dirty:6 kvorum_version:1 expired_keys:1", Unknown),
            ("dirty:5 db0:keys=3,expires=0", "dirty:6 role:slave", Written),
            ("dirty:5 db0:keys=3,expires=0 db0_distrib_sets_items:1=2,4=1", "dirty:6 role:slave", Written),
            ("dirty:5 db0:keys=3,expires=10", "dirty:6 role:slave", Unknown),
        ] {
            assert_eq!(info(after).activity_since(&info(before)), expected, "{before} -> {after}");
        }
    }
}
