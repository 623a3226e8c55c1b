//! `kvorum cluster secure`: makes all servers of a running cluster require TLS on their peer ports.
//!
//! Contract: no server requires TLS before each one has reached every other one with it. An interrupted run can be repeated.

use super::CALL_TIMEOUT;
use super::client::AdminClient;
use crate::control::{ControlError, Indefinite, Rejection};
use crate::local::config::NodeConfig;
use crate::local::secured;
use crate::local::views::Views;
use kvorum_proto::admin::secure_request::Step;
use tracing::info;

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
        Step::Require => {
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
