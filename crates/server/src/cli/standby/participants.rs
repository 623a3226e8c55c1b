//! Chooses the seeds that a promotion starts, and their mark.

use anyhow::{Context, Result, bail, ensure};
use kvorum_backup::SeedReport;
use kvorum_cluster::{Address, VERSION};
use kvorum_node::{MarkId, Promotion};

use crate::cli::terminal::sanitized;

/// A seed, and the address at which the command reaches it.
pub(super) struct Participant {
    pub(super) address: String,
    pub(super) report: SeedReport,
}

/// Two majorities share a server, so repeated promotions cannot form two clusters.
pub(super) fn chosen_servers(seeds: Vec<String>, named: &[String]) -> Result<Vec<String>> {
    let named = named.iter().map(|name| seed_named(&seeds, name)).collect::<Result<Vec<_>>>()?;
    let chosen =
        Vec::from_iter(seeds.iter().filter(|seed| named.is_empty() || named.contains(seed)).cloned());
    ensure!(
        2 * chosen.len() > seeds.len(),
        "--servers must name a majority of the {} seeds; with fewer, use `kvorum restore`",
        seeds.len()
    );
    Ok(chosen)
}

/// The seed with this address, or the only one on this host.
fn seed_named<'a>(seeds: &'a [String], name: &str) -> Result<&'a String> {
    let is_named = |seed: &&String| {
        *seed == name
            || seed.parse::<Address>().is_ok_and(|address| address.host() == name.trim_matches(['[', ']']))
    };
    match Vec::from_iter(seeds.iter().filter(is_named))[..] {
        [seed] => Ok(seed),
        [] => bail!("--servers: {name} is not one of the seeds {}", seeds.join(",")),
        _ => bail!(
            "--servers: {name} needs a port, because several of the seeds {} are there",
            seeds.join(",")
        ),
    }
}

/// Checks that the seeds and this command could form one cluster.
pub(super) fn check_agreement(seeds: &[Participant]) -> Result<()> {
    for Participant { address, report } in seeds {
        ensure!(
            report.version == VERSION,
            "{address} does not run Kvorum {VERSION}, as this command does; run the command with the standby's binary"
        );
        if let Some(why) = seeds[0].report.mismatch(report) {
            bail!("{}", sanitized(&why));
        }
        let twins = seeds.iter().filter(|other| other.report.server_hex == report.server_hex).count();
        ensure!(twins == 1, "several seeds lead to the server at {address}");
    }
    Ok(())
}

/// The newest mark, unless a server has failed to reach it.
pub(super) fn newest_mark(seeds: &[Participant]) -> Result<MarkId> {
    let statuses = || seeds.iter().map(|seed| &seed.report.status);
    let marks = || statuses().filter_map(|status| status.mark.as_ref());
    let failure = statuses().find_map(|status| status.failure.as_deref());
    let is_held_back = failure.is_some() || statuses().any(|status| status.missing.is_some());
    let mark = if is_held_back { marks().min_by_key(order) } else { marks().max_by_key(order) };
    let mark =
        mark.with_context(|| format!("the standby has no data: {}", sanitized(failure.unwrap_or_default())))?;
    ensure!(
        marks().all(|other| other.cluster_id == mark.cluster_id),
        "the servers follow different clusters; check their restore-from, and try again"
    );
    Ok(mark.clone())
}

/// Keeps the majority of the seeds that has the same mark in memory, and returns that mark.
pub(super) fn keep_majority(seeds: &mut Vec<Participant>) -> Result<MarkId> {
    let held = |seed: &Participant| seed.report.status.mark.clone().filter(|_| seed.report.status.holds_mark);
    let holders = |mark: &MarkId| seeds.iter().filter(|seed| held(seed).as_ref() == Some(mark)).count();
    let mark = seeds.iter().filter_map(held).find(|mark| 2 * holders(mark) > seeds[0].report.seeds.len());
    let mark = mark.context(
        "no majority of the seeds has the same mark in memory, so a promotion needs the log archive",
    )?;
    seeds.retain(|seed| held(seed).as_ref() == Some(&mark));
    Ok(mark)
}

fn order(mark: &&MarkId) -> (u64, u64) {
    (mark.history_ms, mark.at_ms)
}

/// The promotion of these seeds, which has no successor yet.
pub(super) fn promotion(seeds: &[Participant], mark: MarkId) -> Result<Promotion> {
    let mut reports = Vec::from_iter(seeds.iter().map(|seed| &seed.report));
    reports.sort_by_key(|report| &report.peer);
    let locations = reports.iter().map(|report| report.location.clone()).collect::<Option<_>>();
    Ok(Promotion {
        mark,
        servers: reports.iter().map(|report| (report.peer.clone(), report.server_hex.clone())).collect(),
        successor: None,
        locations: locations.context("a seed announces a malformed peer address")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_without_a_port_names_its_only_seed() {
        let list = |text: &str| Vec::from_iter(text.split(',').map(str::to_owned));
        let choose = |named| chosen_servers(list("a:7198,b:7198,b:7298"), &list(named));
        assert_eq!(choose("a,b:7298").unwrap(), list("a:7198,b:7298"));
        for (named, cause) in [("a,b", "needs a port"), ("a,c", "not one of"), ("a,a:7198", "a majority")] {
            assert!(choose(named).unwrap_err().to_string().contains(cause), "{named}");
        }
    }
}
