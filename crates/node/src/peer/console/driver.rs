//! Asks the other servers for the web console, and answers them.

use super::{AnswersConsole, TransferReason};
use crate::node::Node;
use crate::peer::rpc::{Answer, Call, CallError};
use kvorum_cluster::{ServerId, ShardId};
use kvorum_proto::admin as rpc;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A transfer takes less time than this. An older reason does not belong to a new leader.
const TRANSFER_TIME: Duration = Duration::from_secs(5);

impl Node {
    /// Sets what answers the console's questions of other servers. Only the first call has an effect.
    pub fn answer_console(&self, host: Arc<dyn AnswersConsole>) {
        let _ = self.0.console.host.set(host);
    }

    /// Asks the console of another server.
    ///
    /// # Errors
    /// When it does not answer in time.
    pub async fn ask_console(
        &self,
        server: ServerId,
        question: String,
        timeout: Duration,
    ) -> Result<String, CallError> {
        let view = self.view().ok_or("this server belongs to no cluster")?;
        let addr = view.topology.server(server).ok_or("there is no such server")?.peer_addr();
        let request = rpc::ConsoleRequest { cluster_id: view.topology.cluster_id.clone(), question };
        match self.peer_rpc().call(server, &addr, Call::Console(request), timeout).await? {
            Answer::Console(reply) => Ok(reply.answer),
            _ => Err("an answer to another question".into()),
        }
    }

    pub(crate) fn answer_console_request(
        &self,
        request: &rpc::ConsoleRequest,
    ) -> Result<rpc::ConsoleReply, String> {
        if self.server().cluster_id.as_deref() != Some(&*request.cluster_id) {
            return Err("another cluster".to_owned());
        }
        let host = self.0.console.host.get().ok_or("this server has no console yet")?;
        Ok(rpc::ConsoleReply { answer: host.answer(&request.question) })
    }

    /// Notes why this server is about to transfer the leadership of a shard.
    pub(crate) fn record_transfer(&self, shard: ShardId, reason: TransferReason) {
        self.0.console.transfers.lock().insert(shard, (self.now(), reason));
    }

    /// Why this server transferred the leadership of a shard, if it did so within the last seconds.
    pub fn transfer_reason(&self, shard: ShardId) -> Option<TransferReason> {
        let (at, reason) = self.0.console.transfers.lock().get(&shard).copied()?;
        (self.now().saturating_sub(at) < TRANSFER_TIME).then_some(reason)
    }

    /// How long ago each shard was last known to have a leader, from the leaders' heartbeats and announcements. Shards that were never seen
    /// with a leader are missing.
    pub fn since_led(&self) -> BTreeMap<ShardId, Duration> {
        let now = self.now();
        let told = self.0.heard.told();
        let mut led: BTreeMap<ShardId, Duration> =
            told.into_iter().map(|(shard, at)| (shard, now.saturating_sub(at))).collect();
        for shard in self.shards_here() {
            let heard = if shard.serves_for_sure() {
                Some(Duration::ZERO)
            } else {
                shard.group().leader_heard().map(|(last, _)| now.saturating_sub(last))
            };
            if let Some(heard) = heard {
                let since = led.entry(shard.id()).or_insert(heard);
                *since = heard.min(*since);
            }
        }
        led
    }
}
