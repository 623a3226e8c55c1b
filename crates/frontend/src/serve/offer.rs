//! Passes the settings of the whole cluster that stand in a server's own sources on to the cluster.
//!
//! Contract: such a value counts when the cluster is created, and when a server starts or reloads with
//! another value than before. Otherwise CONFIG SET wins. A value is recorded in the data directory only when
//! the cluster has it, so that an interrupted change is repeated.

use crate::users::offer::offer as offer_users;
use kvorum_cluster::{ClusterSetting, SettingValues, Topology};
use kvorum_config::{ClusterValues, replace_file};
use kvorum_connection::port::{ClusterConfig, ServerContext};
use kvorum_node::Node;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info, warn};

/// The file in the data directory.
const RECORD: &str = "settings.json";

/// Pause after the cluster has not taken a change, for example because its meta group has no leader yet.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The content of [`RECORD`].
#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    settings: SettingValues,
}

/// How a server came to its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Arrival {
    /// It was a member before this start.
    Restarted,
    Founded,
    Joined,
}

/// Runs until the cluster has all values that count. `is_new` says that the server belonged to no cluster at
/// its start.
pub(crate) async fn offer(node: Node, values: ClusterValues, is_new: bool) {
    let own = values.by_name().clone();
    let path = node.config().dir.join(RECORD);
    let mut last = read(&path);
    let mut views = node.views();
    while last != own {
        let view = views.borrow_and_update().clone();
        if let Some(view) = view
            && let Some(server) = node.server().server_id.and_then(|id| view.topology.server(id))
        {
            let arrival = match (is_new, &server.hex) {
                (false, _) => Arrival::Restarted,
                (true, None) => Arrival::Founded,
                (true, Some(_)) => Arrival::Joined,
            };
            let (changes, record) = plan(&own, &last, arrival, &view.topology);
            if !changes.is_empty() {
                if let Err(error) = node.change_settings(changes.clone()).await {
                    debug!(%error, "this server's cluster-wide settings are not yet applied");
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
                info!(?changes, "applied this server's settings to the whole cluster");
            }
            if record != last {
                write(&path, &record).await;
                last = record;
                continue;
            }
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// The changes that the cluster should get now, and the record after them. A setting of a level that is not
/// active yet waits.
fn plan(
    own: &SettingValues,
    last: &SettingValues,
    arrival: Arrival,
    topology: &Topology,
) -> (SettingValues, SettingValues) {
    let (mut changes, mut record) = (SettingValues::new(), SettingValues::new());
    for (name, value) in own {
        let counts = match arrival {
            Arrival::Restarted => last.get(name) != Some(value),
            Arrival::Founded => !last.contains_key(name) && !topology.settings.contains_key(name),
            Arrival::Joined => false,
        };
        if counts && ClusterSetting::level_for(name, value) > topology.level {
            continue;
        }
        if counts && topology.settings.get(name) != Some(value) {
            changes.insert(name.clone(), value.clone());
        }
        record.insert(name.clone(), value.clone());
    }
    (changes, record)
}

/// The values of the last start. Without a record, all values count as new.
fn read(path: &Path) -> SettingValues {
    let Ok(text) = std::fs::read(path) else { return SettingValues::new() };
    match serde_json::from_slice(&text) {
        Ok(Record { format: 1, settings }) => settings,
        _ => {
            warn!(path = %path.display(), "cannot read the file; applying this server's cluster-wide \
                                           settings again");
            SettingValues::new()
        }
    }
}

/// Keeps these configured values from overriding the cluster's when a server first starts in a restored directory.
///
/// # Errors
/// Those of the disk.
pub fn withhold_settings_in(dir: &Path, settings: SettingValues) -> std::io::Result<()> {
    write_record(&dir.join(RECORD), settings)
}

fn write_record(path: &Path, settings: SettingValues) -> std::io::Result<()> {
    replace_file(path, &serde_json::to_vec(&Record { format: 1, settings })?)
}

async fn write(path: &Path, settings: &SettingValues) {
    let path = path.to_owned();
    let settings = settings.clone();
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write_record(&path, settings)).await {
        warn!(%error, "cannot write {RECORD}; this server will apply its cluster-wide settings again when \
                       it restarts");
    }
}

/// Returns the task that offers the cluster-wide values to the cluster, at startup and after each reload. The
/// users of the ACL file take effect before this function returns.
pub(super) fn offer_to_cluster(server: &ServerContext, node: Node) -> impl Future<Output = ()> + use<> {
    let known_users = Arc::clone(&server.users);
    let mut reloads = server.cluster_config.clone();
    let begin = move |ClusterConfig { values, password, users }| {
        let of_users = offer_users(node.clone(), Arc::clone(&known_users), password, users);
        futures::future::join(offer(node.clone(), values, node.view().is_none()), of_users)
    };
    let first = begin(reloads.borrow_and_update().clone());
    async move {
        let mut offering = first;
        loop {
            let is_reloaded = tokio::select! {
                _ = offering => false,
                Ok(()) = reloads.changed() => true,
            };
            if !is_reloaded && reloads.changed().await.is_err() {
                return;
            }
            let offered = reloads.borrow_and_update().clone();
            offering = begin(offered);
        }
    }
}
