//! Makes all servers of a running cluster require TLS on their peer ports: by itself once they all have the secret,
//! or at once with `kvorum cluster secure`.
//!
//! Contract: no server requires TLS before each one has reached every other one with it. An interrupted run can be repeated.

use super::CALL_TIMEOUT;
use super::client::AdminClient;
use crate::control::{ControlError, Indefinite, Rejection};
use crate::local::LocalServer;
use crate::local::config::NodeConfig;
use crate::local::secured;
use crate::local::views::Views;
use kvorum_proto::admin::secure_request::Step;
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info};

/// Pause between two looks whether all servers have the secret.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Secures the cluster as soon as that is possible. Each server does so, until its own port requires TLS.
pub(crate) async fn secure_when_ready(local: Arc<LocalServer>, views: Arc<Views>) {
    let config = local.config();
    while config.peer_tls.as_ref().is_some_and(|tls| !tls.is_required()) {
        match secure(config, &views, Step::Unspecified).await {
            Ok(()) => return,
            Err(error) => debug!(%error, "the peer ports cannot require TLS yet"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Takes a step on this server, or both steps on all servers.
pub(crate) async fn secure(config: &NodeConfig, views: &Views, step: Step) -> Result<(), ControlError> {
    match step {
        Step::Unspecified => {
            for step in [Step::Check, Step::Require] {
                for mut server in all_servers(config, views).await? {
                    server.secure_step(step).await?;
                }
            }
        }
        Step::Check => {
            for mut server in all_servers(config, views).await? {
                server.describe().await?;
            }
        }
        Step::Require if config.peer_tls.as_ref().is_some_and(|tls| tls.is_required()) => {}
        Step::Require => {
            // Several servers may ask at the same time, and would write the same temporary file.
            static MARKING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
            let _alone = MARKING.lock();
            secured::mark(config).map_err(Indefinite::storage)?;
            info!("the peer port now requires TLS");
        }
    }
    Ok(())
}

/// Connects to every server of the cluster with TLS.
async fn all_servers(config: &NodeConfig, views: &Views) -> Result<Vec<AdminClient>, ControlError> {
    let view = views.current().ok_or(Rejection::NoCluster)?;
    let tls = config.peer_tls.clone().ok_or(Rejection::NoSecret)?;
    let connector = config.connector(CALL_TIMEOUT).requiring(tls);
    let connecting = view.topology.servers.values().map(async |server| {
        let connected = AdminClient::connect_by(&connector, &config.address_of(server)).await;
        connected.map_err(|error| Rejection::TlsUnreachable(error.to_string()).into())
    });
    futures::future::try_join_all(connecting).await
}
