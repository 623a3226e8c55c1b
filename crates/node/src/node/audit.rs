//! Logs the requests of operators, in the words of the command line.

use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::GrpcCaller;
use tonic::Request;
use tracing::info;

/// A request that can be described in one line, without secrets.
pub(super) trait Audited {
    fn summary(&self) -> String;
}

/// The cluster secret names no user, so the address stands for one.
pub(super) fn log_request(request: &Request<impl Audited>) {
    let from =
        request.extensions().get().map(|caller: &GrpcCaller| tracing::field::display(caller.ends.remote));
    // Log pipelines select audit records by this released name.
    info!(target: "kvorum_node::admin::audit", from, request = request.get_ref().summary(), "administrative request");
}

fn flag(name: &str, is_set: bool) -> String {
    if is_set { format!(" --{name}") } else { String::new() }
}

impl Audited for rpc::BackupRequest {
    fn summary(&self) -> String {
        if self.replayable { "backup for the log archive" } else { "backup" }.to_owned()
    }
}

impl Audited for rpc::CreateRequest {
    fn summary(&self) -> String {
        let rpc::CreateRequest { servers, shards, replicas, mode, durability, .. } = self;
        let servers = Vec::from_iter(servers.iter().map(|server| server.addr.as_str())).join(",");
        format!(
            "create --servers {servers} --shards {shards} --replicas {replicas} --mode {mode} --durability \
             {durability}"
        )
    }
}

impl Audited for rpc::TransferRequest {
    fn summary(&self) -> String {
        format!("handover --shard {} to replica {}", self.shard, self.to_replica)
    }
}

impl Audited for rpc::TrustLogRequest {
    fn summary(&self) -> String {
        let shard = self.shard.map_or_else(|| "all".to_owned(), |shard| shard.to_string());
        format!("trust-log --shard {shard} by {}", self.by)
    }
}

impl Audited for rpc::JoinRequest {
    fn summary(&self) -> String {
        format!("join --new {}{}", self.addr, flag("no-rebalance", !self.rebalance))
    }
}

impl Audited for rpc::CorrectClockRequest {
    fn summary(&self) -> String {
        "correct-clock".to_owned()
    }
}

impl Audited for rpc::SecureRequest {
    fn summary(&self) -> String {
        "secure".to_owned()
    }
}

impl Audited for rpc::ChangeRequest {
    fn summary(&self) -> String {
        let Some(change) = &self.change else { return "unknown change".to_owned() };
        match change {
            Change::Add(add) => format!("add server {}", add.peer),
            Change::Leave(leave) => {
                format!("leave --id {}{}", leave.server, flag("fewer-replicas", leave.fewer_replicas))
            }
            Change::Remove(remove) => format!("remove --id {}", remove.server),
            Change::Prefer(prefer) => format!("prefer --shard {} replica {}", prefer.shard, prefer.replica),
            Change::LeaderZone(zone) => format!("prefer-zone {zone:?}"),
            Change::Rebalance(_) => "rebalance".to_owned(),
            Change::Want(want) => format!("replicas --count {}", want.replicas),
            Change::Finish(finish) => {
                format!("upgrade --finish{}", flag("allow-over-limit", finish.allow_over_limit))
            }
            Change::BackedUp(_) => "record a backup".to_owned(),
            Change::Left(left) => format!("remove replica {} of shard {}", left.replica, left.shard),
            Change::Set(_) => "change settings".to_owned(),
            Change::Users(_) => "change users".to_owned(),
            Change::Reshard(_) => "change shards or slots".to_owned(),
            Change::ReadVersion(_) | Change::AwaitVersion(_) => "read the topology version".to_owned(),
        }
    }
}
