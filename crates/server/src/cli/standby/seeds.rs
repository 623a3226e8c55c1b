//! Questions to the servers of a standby.

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use kvorum_backup::{Role, SeedReport, SiteClient};

use crate::cli::access::Admin;

/// What a server of a standby has become.
pub(super) enum Seed {
    Standby(Box<SeedReport>),
    Promoted { cluster_id: String, is_ready: bool, is_demoted: bool },
}

/// With `wakes`, the server looks for a new mark at once.
pub(super) async fn ask(admin: &Admin, peer: &str, wakes: bool) -> Result<Seed> {
    let role = SiteClient(&mut admin.connect(peer).await?).role(wakes).await;
    Ok(match role.with_context(|| peer.to_owned())? {
        Role::Standby(report) => Seed::Standby(report),
        Role::Promoted { cluster_id, is_ready, is_demoted } => {
            Seed::Promoted { cluster_id, is_ready, is_demoted }
        }
        Role::Other => bail!("{peer} is not a standby: it does not have the setting `standby`"),
    })
}

pub(super) async fn ask_all(admin: &Admin, peers: &[String], wakes: bool) -> Vec<Result<Seed>> {
    join_all(peers.iter().map(|peer| ask(admin, peer, wakes))).await
}

/// The peer addresses of all seeds. A single server knows only a local address of its own.
pub(super) fn addresses(asked: &str, report: &SeedReport) -> Vec<String> {
    if report.seeds.len() == 1 { vec![asked.to_owned()] } else { report.seeds.clone() }
}

/// Why two servers could not form one cluster.
pub(super) fn mismatch(first: &SeedReport, other: &SeedReport) -> Option<String> {
    let mut names = first.settings.keys().chain(other.settings.keys());
    let name = match names.find(|name| first.settings.get(*name) != other.settings.get(*name)) {
        Some(name) => name,
        None if first.level != other.level => "version",
        None => return None,
    };
    Some(format!("{} and {} differ in {name}; all seeds need the same", first.peer, other.peer))
}
