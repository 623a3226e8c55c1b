//! Sends the clients of an endpoint or proxy away from a site that cannot serve them: a standby, a cluster that its standby
//! has replaced, or servers that will not create one. Libraries and load balancers choose a site by PING and ROLE.
//!
//! Contract: data ports never change, and neither does a cluster that is only demoted, because it may resume.

use super::Port;
use crate::client::Client;
use kvorum_keyspace::Error;

const REPLACED: Error = Error::new(
    "MASTERDOWN This cluster was replaced by its standby, and its data is outdated. Connect to the other site",
);
const BLOCKED: Error = Error::new(
    "CLUSTERDOWN This server has no cluster, and will not create one; see `kvorum cluster status`",
);

impl Port {
    /// The reply to PING, if the client should choose another site.
    #[inline]
    pub fn ping_error(&self, client: &Client) -> Option<Error> {
        let error = if self.server.is_replaced.is_on() {
            REPLACED
        } else if self.server.is_restoring.is_on() {
            Error::new(crate::route::LOADING)
        } else if self.server.awaits_level.is_on() {
            Error::new(crate::route::AWAITS_LEVEL)
        } else if self.server.is_blocked.is_on() {
            BLOCKED
        } else {
            return None;
        };
        self.may_send_to_other_site(client).then_some(error)
    }

    /// Records whether the cluster of this endpoint is replaced. When it becomes so, the clients are disconnected once, so
    /// that they look at the site again.
    pub fn set_replaced(&self, is_replaced: bool) {
        let was_replaced = self.server.is_replaced.is_on();
        self.server.is_replaced.set(is_replaced);
        if is_replaced && !was_replaced {
            for client in self.clients.all().iter().filter(|client| self.may_send_to_other_site(client)) {
                client.kill();
            }
        }
    }
}
