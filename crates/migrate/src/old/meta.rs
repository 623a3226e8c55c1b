//! The old meta group: entries of the formats 1 to 3, and the snapshot.
//!
//! Its commands and its topology are those of level 1, so `kvorum-cluster` applies them. There are two differences. The
//! release let a server begin to leave although its replicas had no other place. And it took an IPv6 host in brackets.

use super::fields::invalid;
use super::group::Machine;
use kvorum_cluster::{MetaCommand, MetaError, MetaMachine, MetaRefusal, Topology, TopologyError};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::{self, Read};

/// The state of the meta group.
#[derive(Default)]
pub(crate) struct Meta {
    /// `None` until the cluster is created.
    pub(crate) topology: Option<Topology>,
}

impl Machine for Meta {
    fn restore(&mut self, content: &mut impl Read) -> io::Result<()> {
        self.topology = field(serde_json::from_reader(content)?, "topology")?;
        Ok(())
    }

    fn apply(&mut self, _: u64, proposed: Option<&[u8]>) -> io::Result<()> {
        let Some(entry) = proposed else { return Ok(()) };
        let command: MetaCommand = field(serde_json::from_slice(entry)?, "command")?;
        let next = match (&self.topology, &command) {
            (None, _) => first_topology(&command),
            (Some(topology), MetaCommand::SetTenure { server, tenure }) => {
                let mut layout = topology.layout().clone();
                layout.servers.entry(*server).and_modify(|server| server.tenure = *tenure);
                layout.version += u64::from(layout != *topology.layout());
                Topology::new(layout).map(Some).map_err(MetaRefusal::from)
            }
            (Some(topology), _) => command.applied_to(topology),
        };
        match next {
            Ok(Some(next)) => self.topology = Some(next),
            // The release accepted more hosts than this version.
            Err(MetaRefusal::Topology(error @ TopologyError::Host(..))) => return Err(invalid(error)),
            Ok(None) | Err(_) => {}
        }
        Ok(())
    }
}

fn first_topology(command: &MetaCommand) -> Result<Option<Topology>, MetaRefusal> {
    let mut machine = MetaMachine::new();
    match machine.apply(0, &command.encode()) {
        Ok(()) => Ok(machine.topology().as_deref().cloned()),
        Err(MetaError::Refused(refusal)) => Err(refusal),
        Err(MetaError::Fault(fault)) => unreachable!("this version reads what it encodes: {fault}"),
    }
}

/// A field of an entry or of the snapshot.
fn field<T: DeserializeOwned>(mut object: Value, name: &str) -> io::Result<T> {
    let mut field = object.get_mut(name).ok_or_else(|| invalid(format!("missing {name}")))?.take();
    remove_brackets(&mut field);
    serde_json::from_value(field).map_err(invalid)
}

fn remove_brackets(value: &mut Value) {
    if let Some(Value::String(host)) = value.get_mut("host") {
        *host = host.trim_matches(['[', ']']).to_owned();
    }
    match value {
        Value::Object(fields) => fields.values_mut().for_each(remove_brackets),
        Value::Array(items) => items.iter_mut().for_each(remove_brackets),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::{ServerId, ServerState};

    fn created(host: &str) -> io::Result<Meta> {
        let create = format!(
            r#"{{"format":1,"command":{{"create":{{"cluster_id":"c","mode":"cluster","durability":"quorum-fsync",
            "databases":1,"shards":1,"replicas":1,"hash_seed":"{}","id_seed":1,
            "servers":[{{"id":1,"host":"{host}","base_port":7100}}]}}}}}}"#,
            "00".repeat(16)
        );
        let mut meta = Meta::default();
        meta.apply(1, Some(create.as_bytes())).map(|()| meta)
    }

    #[test]
    fn a_server_may_leave_where_this_version_would_refuse() {
        let mut meta = created("a").unwrap();
        let leave = br#"{"format":3,"command":{"set_tenure":{"server":1,"tenure":"leaving"}}}"#;
        for _ in 0..2 {
            meta.apply(1, Some(leave)).unwrap();
        }
        let topology = meta.topology.unwrap();
        assert_eq!((topology.version, topology.servers[&ServerId(1)].tenure), (2, ServerState::Leaving));
    }

    #[test]
    fn a_host_loses_its_brackets_and_an_invalid_one_is_an_error() {
        let topology = created("[::1]").unwrap().topology.unwrap();
        assert_eq!(topology.servers[&ServerId(1)].peer_addr(), "[::1]:7198");
        assert!(created("a/b").is_err_and(|error| error.to_string().contains("'a/b'")));
    }
}
