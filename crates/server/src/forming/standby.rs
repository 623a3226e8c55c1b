//! The setting `standby`: tells the standby what its seeds answer, and writes its staged data directory.

use super::restore::{Source, write_staged};
use super::{Answer, check_names};
use anyhow::Result;
use kvorum_backup::{RunningStandby, Standby, StandbyConfig, Survey};
use kvorum_cluster::Location;
use kvorum_config::Config;
use kvorum_node::{Node, Promotion};
use std::collections::BTreeMap;

/// The standby of a server, if it has that setting.
pub(crate) fn of(node: &Node, config: &Config) -> Option<Standby> {
    if !config.standby {
        return None;
    }
    let own = config.clone();
    let stage = move |standby: &Standby, promotion: &Promotion| {
        let identities = Vec::from_iter(promotion.servers.values().cloned());
        write_staged(&own, &promotion.locations, &identities, Source::Standby(standby, &promotion.mark))
    };
    let config = StandbyConfig {
        location: config.restore_from.clone(),
        seeds: super::seeds(config),
        settings: config.cluster.by_name().clone(),
        archives_log: config.backup_log && !config.backup_to.is_empty(),
        stage: Box::new(stage),
    };
    Some(Standby::new(node.clone(), config))
}

/// A standby that follows its archive until this is dropped.
pub(super) struct StandbySeed {
    standby: Standby,
    _running: RunningStandby,
    /// The last known location of each seed.
    locations: BTreeMap<String, Location>,
}

impl StandbySeed {
    pub(super) fn start(standby: Standby) -> Result<StandbySeed> {
        Ok(StandbySeed { _running: standby.start()?, standby, locations: BTreeMap::new() })
    }

    /// Passes the answers on. Returns whether the server restarts, because another seed has started the staged cluster.
    pub(super) async fn learn(&mut self, answers: &[Answer<'_>]) -> bool {
        // A seed that has never answered still counts, so that the shards stay where they are when it does.
        for (number, (seed, answer)) in answers.iter().enumerate() {
            if let Some(known) = answer.as_ref().ok().and_then(|it| it.location().ok()) {
                self.locations.insert((*seed).to_owned(), known);
            } else if let Ok(peer) = seed.parse() {
                let assumed = Location { host: format!("seed-{number}"), base_port: 7100, peer, zone: None };
                self.locations.entry((*seed).to_owned()).or_insert(assumed);
            }
        }
        let mut servers = Vec::from_iter(self.locations.values().cloned());
        servers.sort_by_key(|server| server.peer.to_string());
        let answered = Vec::from_iter(answers.iter().filter(|(_, answer)| answer.is_ok()).cloned());
        let described = || answered.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let cluster = described().find_map(|seed| {
            let former = seed.was.as_ref().map(|was| &was.cluster_id);
            seed.cluster_id.as_ref().or(former).or(seed.claimed_by.as_ref()).cloned()
        });
        // A single server knows only a local address of its own.
        let misnamed = if answers.len() > 1 { check_names(&answered).await.err() } else { None };
        self.standby.record_survey(Survey {
            servers,
            is_complete: answered.len() == answers.len(),
            cluster,
            misnamed,
        });
        match self.standby.staged_cluster() {
            Some(staged) if described().any(|seed| seed.cluster_id.as_ref() == Some(&staged)) => {
                self.standby.start_staged(staged).await.is_ok()
            }
            _ => false,
        }
    }
}
