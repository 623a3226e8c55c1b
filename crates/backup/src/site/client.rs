//! The operator's end of the requests.

use super::error::SiteError;
use super::protocol::{Claim, Request, Role};
use super::standby::PromotionOrder;
use crate::archive::decisions::Promotion;
use anyhow::Result;
use kvorum_node::{AdminClient, AdminError};
use serde::de::DeserializeOwned;

/// A connection to a server. Its methods fail with a [`SiteError`], or with an error of the connection.
pub struct SiteClient<'a>(pub &'a mut AdminClient);

#[expect(clippy::missing_errors_doc, reason = "all methods fail in the same ways")]
impl SiteClient<'_> {
    /// With `wakes`, a standby begins its next round at once.
    pub async fn role(self, wakes: bool) -> Result<Role> {
        self.ask(&Request::Role { wakes }).await
    }

    /// Has a standby record its promotion in the archive. Returns the one that counts.
    pub async fn claim(self, claim: Claim) -> Result<Promotion> {
        self.ask(&Request::Claim(claim)).await
    }

    /// Has a standby server write its replicas, and start with the others.
    pub async fn promote(self, order: PromotionOrder) -> Result<()> {
        self.ask(&Request::Promote(order)).await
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

    async fn ask<T: DeserializeOwned>(self, request: &Request) -> Result<T> {
        let response = self.0.ask_site(serde_json::to_vec(request)?).await;
        let response = match request {
            Request::Role { .. } | Request::DemotedMark => response.map_err(AdminError::of_read)?,
            _ => response?,
        };
        Ok(serde_json::from_slice::<Result<T, SiteError>>(&response)??)
    }
}
