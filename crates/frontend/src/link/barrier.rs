//! Answers the barriers with which a proxy's cache learns that it has all invalidations.

use super::Link;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_connection::acl::User;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The barriers of one link. A new one replaces an unanswered one.
#[derive(Default)]
pub(super) struct Barriers {
    unanswered: Option<(u64, BoxFuture<'static, bool>)>,
    /// The link's user at the last answer.
    user: Option<Option<Arc<User>>>,
}

impl Barriers {
    pub(super) fn begin(&mut self, link: &Link, number: u64) {
        let shard = link.shard.clone();
        self.unanswered = Some((number, async move { shard.has_told_all_changes().await }.boxed()));
    }

    /// The number of a barrier that has ended, and whether the link's feed has all earlier changes.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, link: &Link) -> Option<(u64, bool)> {
        let Poll::Ready(has_all) = self.unanswered.as_mut()?.1.poll_unpin(cx) else { return None };
        // The proxy may not know yet that the user has lost a permission.
        let user = link.client.as_ref().and_then(|client| client.login().user);
        if self.user.replace(user.clone()).is_some_and(|before| before != user) {
            link.feed.report_loss();
        }
        self.unanswered.take().map(|(number, _)| (number, has_all))
    }
}
