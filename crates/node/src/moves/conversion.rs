//! Turns standalone mode into cluster mode, after finding out what that would break.
//!
//! The conversion is one change of the topology, and copies nothing. The shard's leader then logs the new mode, which
//! closes its sessions, and endpoints plan their unanswered commands again.

use super::{MigrationRequest, Moves};
use crate::control::{ControlError, Rejection};
use crate::shard::Shard;
use bytes::Bytes;
use futures::future::join_all;
use kvorum_cluster::{MetaCommand, ServerId, Topology};
use kvorum_keyspace::command::series::{KeyPosition, find_cross_slot_rules};
use kvorum_replica::{ClientUse, StandaloneFeature};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tracing::info;

/// Writes wait while the search for rules looks at this many keys.
const KEYS_PER_STEP: usize = 2048;
const STEPS_PER_REQUEST: usize = 128;
const NAMED_RULES: usize = 10;
const NAME_BYTES: usize = 128;

/// What a conversion affects.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConversionReport {
    /// In order, and only the latest use of each feature by each client.
    pub uses: Vec<ClientUse>,
    /// The servers whose clients are unknown.
    pub silent_servers: Vec<ServerId>,
    /// The rules that stop.
    pub rules: CrossSlotRules,
    /// Whether `ts-compaction-policy` is set.
    pub has_compaction_policy: bool,
}

/// Compaction rules between slots of database 0.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CrossSlotRules {
    /// Their number.
    pub count: u64,
    /// The first few, as printable text.
    pub examples: Vec<String>,
}

impl ConversionReport {
    /// The uses of one feature.
    pub fn uses_of(&self, feature: StandaloneFeature) -> impl Iterator<Item = &ClientUse> {
        self.uses.iter().filter(move |client| client.feature == feature)
    }

    /// Whether the conversion is rejected.
    pub fn has_obstacles(&self) -> bool {
        self.rules.count > 0
    }
}

impl CrossSlotRules {
    pub(crate) fn extend(&mut self, other: CrossSlotRules) {
        self.count += other.count;
        self.examples.extend(other.examples);
        self.examples.truncate(NAMED_RULES);
    }
}

/// The rules of some keys, and where to continue. A search of all keys would outlast one request.
pub(crate) type RulesPage = (CrossSlotRules, Option<KeyPosition>);

impl Moves {
    /// Returns when the servers that are up know of the conversion. The shard follows on its own.
    pub(super) async fn convert(&self) -> Result<(), ControlError> {
        self.convertible_topology()?;
        info!(request = "convert", "administrative request");
        let reply = self.change(&MetaCommand::Convert).await?;
        self.changes.await_everywhere(reply.version).await;
        Ok(())
    }

    pub(super) async fn check_conversion(self: &Arc<Self>) -> Result<ConversionReport, ControlError> {
        let topology = self.convertible_topology()?;
        let mut report = ConversionReport {
            has_compaction_policy: topology.has_compaction_policy(),
            ..Default::default()
        };
        let ask = |server: &ServerId| self.call_server(*server, MigrationRequest::ClientUses, Bytes::new());
        let answers: Vec<Result<Option<Vec<ClientUse>>, _>> =
            join_all(topology.servers.keys().map(ask)).await;
        for (server, answer) in topology.servers.keys().zip(answers) {
            match answer {
                Ok(Some(uses)) => report.uses.extend(uses),
                Ok(None) | Err(_) => report.silent_servers.push(*server),
            }
        }
        report.uses.sort_unstable();
        report.uses.dedup_by(|later, first| (later.feature, &later.client) == (first.feature, &first.client));
        Ok(report)
    }

    pub(super) async fn fetch_rules(self: &Arc<Self>, from: KeyPosition) -> Result<RulesPage, ControlError> {
        let shard = self.convertible_topology()?.shards[0].id;
        self.call_leader(shard, MigrationRequest::CrossSlotRules { shard, from }, Bytes::new()).await
    }

    fn convertible_topology(&self) -> Result<Arc<Topology>, ControlError> {
        let topology = Arc::clone(&self.view()?.topology);
        self.views.check_served().map_err(Rejection::from)?;
        Ok(topology)
    }
}

/// On a leader: the rules of the next keys, and where to continue.
pub(super) async fn find_rules(shard: &Shard, from: KeyPosition) -> RulesPage {
    let mut rules = CrossSlotRules::default();
    let mut add = |source: &[u8], destination: &[u8]| {
        let name = |key: &[u8]| key[..key.len().min(NAME_BYTES)].escape_ascii().to_string();
        rules.count += 1;
        if rules.examples.len() < NAMED_RULES {
            rules.examples.push(format!("\"{}\" -> \"{}\"", name(source), name(destination)));
        }
    };
    let mut next = Some(from);
    for _ in 0..STEPS_PER_REQUEST {
        let Some(from) = next else { break };
        next = shard.with_keyspace(|keyspace| {
            find_cross_slot_rules(&keyspace.reader(0, 0, 0), from, KEYS_PER_STEP, &mut add)
        });
        tokio::task::yield_now().await;
    }
    (rules, next)
}
