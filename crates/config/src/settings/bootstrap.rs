//! The settings with which servers form a cluster by themselves: `seeds`, `bootstrap` and `standalone`.

use super::Config;
use crate::values::Bootstrap;
use crate::values::spelling::items;
use kvorum_cluster::{Address, Durability, is_host};

/// Most seeds. A server asks all of them at once.
const MOST_SEEDS: usize = 100;

impl Config {
    /// The peer addresses in `seeds`, as `host:port`. A loaded configuration has only valid ones.
    #[must_use]
    pub fn seeds(&self) -> Vec<String> {
        items(&self.seeds).filter_map(|seed| self.seed(seed)).map(String::from).collect()
    }

    /// A seed without a port has the peer port of this server.
    fn seed(&self, text: &str) -> Option<Address> {
        text.parse().ok().or_else(|| is_host(text).then(|| Address::new(text, self.peer_port())))
    }

    /// Returns the name of the setting that cannot work, with the reason.
    pub(crate) fn check_bootstrap(&self) -> Result<(), (&'static str, String)> {
        if let Some(wrong) = items(&self.seeds).find(|seed| self.seed(seed).is_none()) {
            return Err(("seeds", format!("invalid seed {wrong:?}: expected HOST or HOST:PEERPORT")));
        }
        let seeds = self.seeds();
        if seeds.len() > MOST_SEEDS {
            return Err(("seeds", format!("more than {MOST_SEEDS} addresses")));
        }
        if let Some((_, seed)) = seeds.iter().enumerate().find(|(place, seed)| seeds[..*place].contains(seed))
        {
            return Err(("seeds", format!("duplicate address {seed}")));
        }
        let servers = seeds.len().max(1);
        let (name, why) = match (self.standalone, self.bootstrap) {
            _ if self.standby && self.restore_from.is_empty() => {
                ("standby", "requires restore-from, the location of the primary's log archive".to_owned())
            }
            (false, _) if seeds.is_empty() && !self.restore_from.is_empty() => {
                ("restore-from", "requires seeds or standalone; otherwise use `kvorum restore`".to_owned())
            }
            (false, Bootstrap::Off) => return Ok(()),
            (true, _) if !seeds.is_empty() => (
                "standalone",
                "cannot be combined with seeds; for several servers, set bootstrap to standalone".to_owned(),
            ),
            (_, Bootstrap::Cluster | Bootstrap::Standalone) if seeds.is_empty() => (
                "bootstrap",
                "requires seeds, the servers of the new cluster; for one server, set standalone instead"
                    .to_owned(),
            ),
            (_, Bootstrap::Standalone | Bootstrap::Off) if self.bootstrap_shards > 1 => {
                ("bootstrap-shards", "standalone mode has exactly one shard".to_owned())
            }
            _ if usize::from(self.bootstrap_replicas) > servers => (
                "bootstrap-replicas",
                format!(
                    "{} replicas require as many seeds, but the cluster starts with {servers}",
                    self.bootstrap_replicas
                ),
            ),
            _ if self.bootstrap_durability.0 == Durability::None && servers > 1 => {
                ("bootstrap-durability", "none requires a single server".to_owned())
            }
            _ => return Ok(()),
        };
        Err((name, why))
    }
}
