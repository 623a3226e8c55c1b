//! The setting `standby`: tells the standby which servers it will form a cluster with, and passes on its promotion.

use super::Answer;
use super::restore::{Promoting, location};
use kvorum_backup::{PromotionOrder, Standby};
use kvorum_cluster::Location;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two steps of a promotion, for which clients wait.
const PROMOTION_TURN: Duration = Duration::from_millis(30);

/// A standby that follows its archive until this is dropped.
pub(super) struct StandbySeed {
    standby: Standby,
    /// The last known location of each seed.
    locations: BTreeMap<String, Location>,
    order: Option<PromotionOrder>,
}

impl Drop for StandbySeed {
    fn drop(&mut self) {
        self.standby.stop();
    }
}

impl StandbySeed {
    pub(super) fn start(standby: Standby) -> std::io::Result<StandbySeed> {
        standby.start()?;
        Ok(StandbySeed { standby, locations: BTreeMap::new(), order: None })
    }

    /// A seed that has never answered still counts, so that the shards stay where they are when it does.
    pub(super) fn learn(&mut self, answers: &[Answer<'_>]) {
        for (number, (seed, answer)) in answers.iter().enumerate() {
            if let Some(known) = answer.as_ref().ok().and_then(|it| location(it).ok()) {
                self.locations.insert((*seed).to_owned(), known);
            } else if let Ok(peer) = seed.parse() {
                let assumed = Location { host: format!("seed-{number}"), base_port: 7100, peer, zone: None };
                self.locations.entry((*seed).to_owned()).or_insert(assumed);
            }
        }
        let mut servers = Vec::from_iter(self.locations.values().cloned());
        servers.sort_by_key(|server| server.peer.to_string());
        self.standby.set_servers(servers);
    }

    /// Waits for `turn`, or only briefly once there is a promotion.
    pub(super) async fn pause(&self, turn: Duration) {
        let began = Instant::now();
        sleep(PROMOTION_TURN).await;
        while began.elapsed() < turn && self.standby.order().is_none() {
            sleep(PROMOTION_TURN).await;
        }
    }

    /// Returns whether a promotion has begun, changed or ended.
    pub(super) fn take_new_order(&mut self) -> bool {
        std::mem::replace(&mut self.order, self.standby.order()) != self.order
    }

    pub(super) fn order(&self) -> Option<&PromotionOrder> {
        self.order.as_ref()
    }

    pub(super) fn promotion(&self) -> Option<Promoting> {
        Some(Promoting { standby: self.standby.clone(), mark: self.order.as_ref()?.mark.clone() })
    }

    /// Returns the reason.
    pub(super) fn abandon_promotion(&self, error: &anyhow::Error) -> String {
        let why = format!("{error:#}");
        self.standby.abandon_promotion(why.clone());
        why
    }
}
