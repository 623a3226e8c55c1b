//! Questions to the servers of a standby.

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use kvorum_backup::{Role, SeedReport, SiteClient};

use crate::cli::access::Admin;

/// With `wakes`, the server looks for a new mark at once. The result is never [`Role::Other`].
pub(super) async fn ask(admin: &Admin, peer: &str, wakes: bool) -> Result<Role> {
    let role = SiteClient(&mut admin.connect(peer).await?).role(wakes).await;
    match role.with_context(|| peer.to_owned())? {
        Role::Other => bail!(
            "{peer} is not a standby: it does not have the setting `standby`; see `kvorum cluster status`"
        ),
        role => Ok(role),
    }
}

pub(super) async fn ask_all(admin: &Admin, peers: &[String], wakes: bool) -> Vec<Result<Role>> {
    join_all(peers.iter().map(|peer| ask(admin, peer, wakes))).await
}

/// The peer addresses of all seeds. A single server knows only a local address of its own.
pub(super) fn addresses(asked: &str, report: &SeedReport) -> Vec<String> {
    if report.seeds.len() == 1 { vec![asked.to_owned()] } else { report.seeds.clone() }
}
