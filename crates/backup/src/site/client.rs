//! The operator's end of the requests.

use super::error::SiteError;
use super::protocol::{Claim, Request, Role};
use super::succession::ClaimStep;
use anyhow::Result;
use kvorum_node::{AdminClient, AdminError, Promotion, SiteState};
use serde::de::DeserializeOwned;

/// A connection to a server. Its methods fail with a [`SiteError`], or with an [`AdminError`]. Those that use the store
/// wait for as long as the server is alive.
pub struct SiteClient<'a>(pub &'a mut AdminClient);

#[expect(clippy::missing_errors_doc, reason = "all methods fail in the same ways")]
impl SiteClient<'_> {
    /// With `wakes`, a standby begins its next round at once, and then waits for a promotion to its mark.
    pub async fn role(self, wakes: bool) -> Result<Role> {
        self.ask(&Request::Role { wakes }).await
    }

    /// The server's state.
    pub async fn state(self) -> Result<SiteState> {
        self.ask(&Request::State).await
    }

    /// The error of one request to the server's store, if that fails.
    pub async fn store_error(self) -> Result<Option<String>> {
        self.ask(&Request::StoreError).await
    }

    /// What [`decide`](Self::decide) would do now.
    pub async fn check_claim(self, claim: Claim) -> Result<ClaimStep> {
        self.ask(&Request::CheckClaim(claim)).await
    }

    /// Has a standby server stage its replicas. Returns the ID of their cluster.
    pub async fn prepare(self, promotion: Promotion) -> Result<String> {
        self.ask(&Request::Prepare(promotion)).await
    }

    /// Has a standby server delete them again, unless a recorded promotion names it.
    pub async fn discard(self) -> Result<()> {
        self.ask(&Request::Discard).await
    }

    /// Has a standby record its promotion in the archive. Returns the one that counts.
    pub async fn decide(self, claim: Claim) -> Result<Promotion> {
        self.ask(&Request::Decide(claim)).await
    }

    /// Has a prepared server start, and record its promotion later.
    pub async fn start_without_archive(self, promotion: Promotion) -> Result<()> {
        self.ask(&Request::StartWithoutArchive(promotion)).await
    }

    /// Fails if [`demote`](Self::demote) would.
    pub async fn check_demotion(self) -> Result<()> {
        self.ask(&Request::CheckDemotion).await
    }

    /// Makes a cluster reject writes. Its shards follow soon afterwards.
    pub async fn demote(self) -> Result<()> {
        self.ask(&Request::Demote).await
    }

    /// The time of the newest stored mark, if that has all writes of the demoted cluster.
    pub async fn demoted_mark_ms(self) -> Result<Option<u64>> {
        self.ask(&Request::DemotedMark).await
    }

    /// Makes a cluster accept writes again, unless its standby was promoted. Returns whether it was demoted.
    pub async fn undo_demotion(self) -> Result<bool> {
        self.ask(&Request::Undo).await
    }

    /// The same, on the operator's word that the standby was not promoted.
    pub async fn undo_without_archive(self) -> Result<bool> {
        self.ask(&Request::UndoWithoutArchive).await
    }

    async fn ask<T: DeserializeOwned>(self, request: &Request) -> Result<T> {
        let json = serde_json::to_vec(request)?;
        let response = match request {
            Request::Role { .. } | Request::State => self.0.ask_site(json).await,
            _ => self.0.without_timeout().await?.ask_site(json).await,
        };
        let response = if request.is_final() { response? } else { response.map_err(AdminError::of_read)? };
        Ok(serde_json::from_slice::<Result<T, SiteError>>(&response)??)
    }
}

impl Request {
    /// Whether it can change which site accepts writes.
    fn is_final(&self) -> bool {
        use Request::{Decide, Demote, StartWithoutArchive, Undo, UndoWithoutArchive};
        matches!(self, Decide(_) | StartWithoutArchive(_) | Demote | Undo | UndoWithoutArchive)
    }
}
