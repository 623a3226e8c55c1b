//! Sends the counts that only this proxy has to a server, so that INFO, the metrics and the console include them.
//!
//! A report is never repeated, because the server may have added it before the connection failed. The counts wait
//! while no user is logged in, because the proxy needs a user's connection to send them.

use super::Shared;
use super::accounts::account::Account;
use super::error::{Retries, UpstreamError};
use super::servers::dial::ServerConnection;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::debug;

const INTERVAL: Duration = Duration::from_millis(500);

/// Reports until it is dropped.
pub(super) async fn run(shared: Arc<Shared>) {
    loop {
        sleep(INTERVAL).await;
        shared.report_counts().await;
    }
}

impl Shared {
    /// Reports as the first user that reaches a server.
    pub(super) async fn report_counts(&self) {
        for account in self.accounts.all() {
            if !self.port.stats.has_report() || self.contact.lock().is_err() {
                return;
            }
            if let Err(error) = self.report_as(&account).await {
                debug!(%error, "cannot report the counters");
            }
        }
    }

    async fn report_as(&self, account: &Account) -> Result<(), UpstreamError> {
        let mut connection = account.await_connection(&Retries::within(Duration::ZERO)).await?;
        self.report_on(&mut connection).await?;
        account.put_back(connection);
        Ok(())
    }

    /// Makes the next command on a connection of this account see the current counts.
    pub(super) async fn report_now(
        &self,
        account: &Account,
        connection: &mut ServerConnection,
    ) -> Result<(), UpstreamError> {
        if connection.status.takes_client_reports() {
            self.accounts.count_clients();
            let report = *account.clients.lock();
            connection.report_clients(report).await?;
        }
        self.report_on(connection).await
    }

    /// Returns once the servers have all counts so far, including those that another task is sending.
    async fn report_on(&self, connection: &mut ServerConnection) -> Result<(), UpstreamError> {
        let _sending = self.reporting.lock().await;
        if !self.port.stats.has_report() {
            return Ok(());
        }
        let json =
            serde_json::to_vec(&self.port.stats.take_report()).expect("its keys are texts and numbers");
        connection.step(&[b"KVORUM", b"REPORT", &json]).await.map(drop)
    }
}
