//! Advice about clients that a Sentinel port has turned away. Their libraries only say that no Sentinel is reachable. Pure.

use super::kind::ProblemKind;
use super::overview::Report;
use super::problems::{Found, Level, found, remedy};
use kvorum_cluster::{Mode, Topology};
use std::collections::BTreeMap;

const USE_PROXY: &str =
    "Or point it at a proxy's --sentinel-port, which takes any password and any master name.";

pub(crate) fn rejected_clients(topology: &Topology, reports: &BTreeMap<u64, Report>) -> Vec<Found> {
    let login = reports.values().find_map(|report| report.sentinel_login_failure.as_deref());
    let name = reports.values().find_map(|report| report.sentinel_name_failure.as_deref());
    login
        .map(failed_login)
        .into_iter()
        .chain(name.map(|client| unknown_master(client, topology.mode)))
        .collect()
}

fn failed_login(client: &str) -> Found {
    let title = "A Sentinel client's login was rejected".to_owned();
    let means = format!(
        "The client ({client}) cannot find the master. The Sentinel port has the same users as the data."
    );
    let own = "Set the client's Sentinel user and password to those of the data, or remove them if the data has none.";
    let remedies = vec![remedy(own, None), remedy(USE_PROXY, None)];
    found(ProblemKind::SentinelLogin, Level::Advice, title, None, means, remedies)
}

fn unknown_master(client: &str, mode: Mode) -> Found {
    let title = "A Sentinel client has asked for an unknown master".to_owned();
    let means = format!("The client ({client}) cannot find the master.");
    let own = match mode {
        Mode::Standalone => "Set sentinel-master-name to the client's name on all servers, and restart them.",
        Mode::Cluster => {
            "In cluster mode, the masters are shard-0, shard-1 and so on. Use a cluster client instead."
        }
    };
    found(
        ProblemKind::SentinelName,
        Level::Advice,
        title,
        None,
        means,
        vec![remedy(own, None), remedy(USE_PROXY, None)],
    )
}
