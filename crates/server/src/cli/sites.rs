//! What the commands of a switchover share: they show the store's errors while they wait, and their own errors say what has
//! happened and what to do next.

use std::time::Duration;

use anyhow::{Error, Result, anyhow};
use kvorum_backup::{SiteClient, SiteError};
use kvorum_node::{AdminError, SiteState};
use tokio::time::sleep;

use super::access::Admin;
use super::terminal::sanitized;

/// How often the store is checked while a step waits.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A step says what it waits for after this time.
const NOTICE_DELAY: Duration = Duration::from_secs(10);

/// Runs a step at the server `peer`. A server retries requests to its store for a minute, so this shows their cause meanwhile.
pub(super) async fn waiting_for<T>(
    what: &str,
    admin: &Admin,
    peer: &str,
    step: impl Future<Output = T>,
) -> T {
    let store_error = async || SiteClient(&mut admin.connect(peer).await?).store_error().await;
    let showing = async {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Ok(Some(why)) = store_error().await {
                return eprintln!("the backup location fails, and {peer} keeps trying: {}", sanitized(&why));
            }
        }
    };
    let noticing = async {
        sleep(NOTICE_DELAY).await;
        eprintln!("still waiting for {what}");
    };
    let telling = async {
        tokio::join!(showing, noticing);
        std::future::pending().await
    };
    tokio::select! {
        outcome = step => outcome,
        never = telling => never,
    }
}

/// Whether a request that has failed in this way may still take effect.
pub(super) fn is_indefinite(error: &Error) -> bool {
    matches!(error.downcast_ref(), Some(SiteError::Indefinite(_)))
        || matches!(
            error.downcast_ref(),
            Some(AdminError::Indefinite { .. } | AdminError::Interrupted { .. })
        )
}

/// Says whether the failed request may have changed which site accepts writes.
pub(super) fn with_outcome(error: Error) -> Error {
    let outcome = if is_indefinite(&error) {
        "the outcome is unknown, and repeating the command is safe"
    } else {
        "no changes made"
    };
    error.context(outcome)
}

/// Adds the state of the server `peer` and its way out to an error, if the server still answers.
pub(super) async fn with_way_out(admin: &Admin, peer: &str, outcome: Result<()>) -> Result<()> {
    let Err(error) = outcome else { return Ok(()) };
    let way_out = way_out(admin, peer).await.map(|text| format!("\n\n{text}")).unwrap_or_default();
    Err(anyhow!("{}{way_out}", super::with_causes(&error)))
}

/// The state of a server, and what an operator can do there.
pub(super) async fn way_out(admin: &Admin, peer: &str) -> Option<String> {
    Some(explained(&state_of(admin, peer).await?, peer))
}

/// The same as an error, if the server refuses to create a cluster.
pub(super) async fn if_blocked(admin: &Admin, peer: &str) -> Option<Error> {
    let state = state_of(admin, peer).await.filter(|state| matches!(state, SiteState::Blocked(_)))?;
    Some(anyhow!(explained(&state, peer)))
}

async fn state_of(admin: &Admin, peer: &str) -> Option<SiteState> {
    SiteClient(&mut admin.connect(peer).await.ok()?).state().await.ok()
}

fn explained(state: &SiteState, peer: &str) -> String {
    let text = state.explain(peer).to_string();
    Vec::from_iter(text.lines().map(sanitized)).join("\n")
}
