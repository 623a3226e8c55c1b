//! What a leader does for the part of a prepared round.

use super::Link;
use super::batch::Stop;
use crate::backend::node::script_flags;
use kvorum_connection::acl::User;
use kvorum_connection::executor::submission::Submission;
use kvorum_connection::port::OpenPort;
use kvorum_connection::port::backend::{Failure, own};
use kvorum_connection::port::in_flight::Cancellation;
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::port::pause::ScriptFlags;
use kvorum_endpoint::PartOptions;
use kvorum_endpoint::round::UNKNOWN;
use kvorum_endpoint::wire::BatchRequest;
use kvorum_keyspace::{Error, ScriptSlots};
use kvorum_node::{PartClient, PartError, PartTerms, Shard};
use kvorum_replica::{Batch, ReplySink};
use kvorum_resp::Protocol;
use std::sync::Arc;

/// The endpoint answers this by sending the commands in another way, so no client sees it.
const DECLINED: &str = "ERR these commands do not fit into one prepared round";
pub(super) const DECLINE: Stop = Stop::Refused(Error::new(DECLINED));

/// Prepares a batch, tells its endpoint so, and waits until it has run.
pub(super) struct Prepare<'a> {
    pub(super) link: &'a Link,
    pub(super) request: &'a BatchRequest<'a>,
    pub(super) options: PartOptions,
    pub(super) user: &'a [u8],
    pub(super) out: Box<BatchOutcome>,
}

impl Submission for Prepare<'_> {
    type Sink = Box<BatchOutcome>;

    fn scripts(&self) -> Option<ScriptFlags> {
        Some(script_flags(self.link.shard.clone()))
    }

    async fn run(self, batch: &mut Batch) -> Result<Self::Sink, Failure> {
        let Prepare { link, request, options, user, mut out } = self;
        out.script_slots = ScriptSlots::DeclaredOrFail;
        let terms = PartTerms {
            coordinator: options.coordinator,
            prepare_timeout: options.prepare_timeout,
            user: user.to_vec(),
        };
        let prepared = link.shard.prepare(std::mem::take(batch), out, terms).await.map_err(failure)?;
        let _ = link.prepared.send((request.tag, prepared.id()));
        let discarded = link.in_flight.cancelled(request.tag, request.session, Cancellation::Discard);
        prepared.outcome(discarded).await.map(own).map_err(failure)
    }
}

fn failure(error: PartError) -> Failure {
    match error {
        PartError::NotRun => Failure::NotRun,
        PartError::Declined => Failure::Refused(DECLINED.into()),
        PartError::InDoubt => Failure::Unknown,
        // Closing the session would settle nothing, and would delay its other batches.
        PartError::Undecided => Failure::Refused(UNKNOWN.into()),
    }
}

/// Lets a replica run the parts that another leader has prepared.
pub(crate) fn serve_recovered_parts(open: &Arc<impl OpenPort + 'static>, shard: &Shard) {
    let open = Arc::downgrade(open);
    shard.set_part_sinks(move |client| recovered_sink(&(open.upgrade()? as Arc<dyn OpenPort>), client));
}

/// The endpoint of such a part gets its replies from the reply cache.
fn recovered_sink(open: &Arc<dyn OpenPort>, client: &PartClient) -> Option<Box<dyn ReplySink>> {
    let port = open.port();
    let protocol = if client.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
    let request = BatchRequest { user: &client.user, protocol, ..BatchRequest::default() };
    if port.server.users.are_unknown() {
        return None;
    }
    let mut out = match crate::link::origin::Origin::new(port, &request, None) {
        Some(origin) => origin.sink(open, 0, 0),
        None => {
            // The user was deleted after its commands had been checked. Its scripts may call nothing any more.
            let request = BatchRequest { user: kvorum_connection::acl::DEFAULT, ..request };
            let mut out = crate::link::origin::Origin::new(port, &request, None)?.sink(open, 0, 0);
            let catalog = port.server.users.get(kvorum_connection::acl::DEFAULT)?.catalog();
            out.user = Some(Arc::new(User::new(catalog, &client.user)));
            out
        }
    };
    out.crosses_slots = client.crosses_slots;
    out.script_slots = ScriptSlots::DeclaredOrFail;
    Some(Box::new(out))
}
