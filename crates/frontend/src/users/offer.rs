//! Passes a server's own `requirepass` and `aclfile` on to the cluster.
//!
//! Contract: as with every setting of the cluster, they count when the cluster is created, and when a server starts or reloads with another value than
//! before. A missing password never counts. Neither does the password of a server from before this record, which may differ from the others'.

use kvorum_cluster::FeatureLevel;
use kvorum_config::{Password, Settings, replace_file};
use kvorum_connection::acl::file::AclFile;
use kvorum_connection::acl::{DEFAULT, Hash, UserMap};
use kvorum_connection::client::auth::Users;
use kvorum_connection::client::auth::change::{Scope, UserStore, change, replace, set_password};
use kvorum_node::Node;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// The file in the data directory.
const RECORD: &str = "access.json";

/// Pause after the cluster has not taken the users.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The hashes of the values that the cluster has got from this server; empty for none.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct Record {
    format: u32,
    requirepass: String,
    aclfile: String,
}

fn read(settings: &Settings) -> Option<Record> {
    let text = std::fs::read(settings.start.dir.join(RECORD)).ok()?;
    serde_json::from_slice(&text).ok().filter(|record: &Record| record.format == 1)
}

fn write(settings: &Settings, record: Record) {
    if let Err(error) = write_in(&settings.start.dir, record) {
        warn!(%error, "cannot write {RECORD}; this server may apply its password and users to the cluster \
                       again when it restarts");
    }
}

fn write_in(dir: &Path, record: Record) -> io::Result<()> {
    replace_file(&dir.join(RECORD), &serde_json::to_vec(&Record { format: 1, ..record })?)
}

/// Lets the password of a server count at its first start in a directory that gets the users of another cluster.
///
/// # Errors
/// Those of the disk.
pub fn offer_password_in(dir: &Path) -> io::Result<()> {
    write_in(dir, Record::default())
}

/// Records that the cluster has the users of the file, after ACL LOAD, ACL SAVE or CONFIG REWRITE. Waits for the disk.
pub(crate) fn record_file(settings: &Settings, file: &AclFile) {
    write(settings, Record { aclfile: file.digest.clone(), ..read(settings).unwrap_or_default() });
}

/// Lets the users of the file count until the cluster has some. Returns the task that offers them, and the password.
pub(crate) fn offer(
    node: Node,
    known: Arc<Users>,
    password: Password,
    file: Option<AclFile>,
) -> impl Future<Output = ()> {
    let (last, is_new) = (read(&known.settings), node.server().cluster_id.is_none());
    let own = Record {
        format: 1,
        requirepass: if password.is_empty() { String::new() } else { Hash::of(password.reveal()).text() },
        aclfile: file.as_ref().map(|file| file.digest.clone()).unwrap_or_default(),
    };
    // A promoted server has no record if it is to keep the users of its primary.
    let is_promoted = !is_new && known.settings.start.standby;
    let file = file.filter(|_| last.as_ref().map_or(!is_promoted, |last| last.aclfile != own.aclfile));
    if let Some(file) = &file {
        known.state.write().of_file = file.users.clone();
    }
    async move {
        let mut views = node.views();
        let is_member = |view: &kvorum_cluster::View| {
            node.server().server_id.and_then(|id| view.topology.server(id).cloned())
        };
        let has_users = |view: &Option<Arc<_>>| {
            view.as_deref().is_some_and(|view| is_member(view).is_some() && view.topology.level.is_served())
        };
        let Some(view) = views.wait_for(has_users).await.ok().and_then(|view| view.clone()) else { return };
        let has_joined = is_new && is_member(&view).is_some_and(|server| server.hex.is_some());
        let store = store_of(node.clone());
        let edit = |users: &mut UserMap, now_ms| {
            let state = known.state.read();
            let password_counts = match &last {
                _ if is_new => !has_joined && !state.of_cluster.contains_key(DEFAULT),
                last => last.as_ref().is_some_and(|last| last.requirepass != own.requirepass),
            };
            let file = file.as_ref().filter(|_| !is_new || state.of_cluster.is_empty());
            if password_counts
                && !password.is_empty()
                && file.is_none_or(|file| file.keeps_default_password || !file.users.contains_key(DEFAULT))
            {
                set_password(users, password.reveal(), now_ms);
            }
            if let Some(file) = file {
                let mut wanted = file.users.clone();
                if file.keeps_default_password
                    && let Some((new, old)) = wanted.get_mut(DEFAULT).zip(users.get(DEFAULT))
                {
                    *new = Arc::new(new.with_passwords_of(old));
                }
                replace(users, &wanted, now_ms);
            }
            Ok(())
        };
        if last.as_ref() == Some(&own) {
            return;
        }
        while (file.is_some() || !password.is_empty())
            && let Err(error) = change(&known, &store, None, Scope::All, &edit).await
        {
            info!(error = %String::from_utf8_lossy(error.text()), "this server's password and users are not yet applied to the cluster");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        known.state.write().of_file.clear();
        let settings = Arc::clone(&known.settings);
        let _ = tokio::task::spawn_blocking(move || write(&settings, own)).await;
    }
}

/// The store of a node's cluster.
pub(crate) fn store_of(node: Node) -> UserStore {
    Box::new(move |changes| node.change_users(changes))
}
