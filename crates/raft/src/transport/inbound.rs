//! The receiving side: the identity of this server, its replicas, and the connections with appends for them.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use kvorum_proto::{peer, raft as wire};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use super::census::Census;
use super::error::{ConnectionError, MeetError, WrongServer};
use super::replies::Replies;
use crate::{
    env::threads::Threads,
    replica::{RaftNode, error::RequestError},
    transport::Asker,
    types::{Append, malformed, refused},
};

/// Identity of this server, which peers check. Unknown until the server belongs to a cluster.
#[derive(Debug)]
pub struct Identity {
    known: watch::Sender<(u64, Arc<str>)>,
}

impl Default for Identity {
    fn default() -> Identity {
        Identity { known: watch::Sender::new((0, "".into())) }
    }
}

impl Identity {
    /// Server id (0 when unknown) and cluster id (empty when unknown).
    pub fn get(&self) -> (u64, Arc<str>) {
        self.known.borrow().clone()
    }

    /// Sets server id and cluster id.
    pub fn set(&self, server: u64, cluster: &str) {
        self.known.send_replace((server, cluster.into()));
    }

    /// Checks whether a request for `server` of `cluster` may be meant for this server. An unknown value (0, empty)
    /// fits.
    ///
    /// # Errors
    /// When the server or the cluster differs.
    pub fn check(&self, server: u64, cluster: &str) -> Result<(), WrongServer> {
        if self.accepts(server, cluster) {
            return Ok(());
        }
        Err(self.mismatch(server, cluster))
    }

    fn mismatch(&self, server: u64, cluster: &str) -> WrongServer {
        WrongServer { own: self.get(), addressed: (server, cluster.into()) }
    }

    /// Waits until requests for `server` of `cluster` are no longer meant for this server, because its identity has
    /// changed. Returns the reason for refusing them.
    pub(crate) async fn refuses(&self, server: u64, cluster: &str) -> WrongServer {
        self.until(|| !self.accepts(server, cluster)).await;
        self.mismatch(server, cluster)
    }

    /// Waits until a condition holds, and looks at it again after each change of the identity.
    async fn until(&self, holds: impl Fn() -> bool) {
        let mut known = self.known.subscribe();
        // The condition may read the identity, which `wait_for` would keep locked.
        while !holds() {
            // Fails only when the sender is gone, and `self` holds it.
            let _ = known.changed().await;
        }
    }

    fn accepts(&self, server: u64, cluster: &str) -> bool {
        let known = self.known.borrow();
        let same_server = server == 0 || known.0 == 0 || server == known.0;
        let same_cluster = cluster.is_empty() || known.1.is_empty() || *cluster == *known.1;
        same_server && same_cluster
    }
}

/// The replicas on this server, by group and replica id.
type Replicas = BTreeMap<(u64, u64), Arc<RaftNode>>;

/// Answers a message from another server, or returns the reason for refusing it.
pub type NoteTaker =
    Arc<dyn Fn(Bytes) -> Result<Bytes, Box<dyn std::error::Error + Send + Sync>> + Send + Sync>;

/// Exchange of greetings between servers. Each server judges the other before any other message counts.
pub trait Handshake: Send + Sync + 'static {
    /// The greeting of this server; empty while it belongs to no cluster.
    fn greeting(&self) -> Bytes;

    /// Judges the greeting of another server. It is empty if that server belongs to a cluster and its version sends none. May
    /// wait for the disk.
    ///
    /// # Errors
    /// The other server is not trusted, and nothing that it sends counts.
    fn meet(&self, server: u64, greeting: &Bytes) -> Result<(), MeetError>;

    /// Another server has found out that this one lost data it had acknowledged.
    fn on_data_loss(&self, forgot: &str);

    /// A server of `cluster` has connected, and expects a member of that cluster at this address. This server
    /// belongs to another cluster, or to none.
    fn contacted_by(&self, cluster: &str);
}

/// Passes requests of peers to the replicas of this server. Clones share everything.
#[derive(Clone, Default)]
pub struct Inbound {
    identity: Arc<Identity>,
    replicas: Arc<RwLock<Replicas>>,
    note_taker: Arc<OnceLock<NoteTaker>>,
    handshake: Arc<OnceLock<Arc<dyn Handshake>>>,
    closed: watch::Sender<bool>,
    threads: Threads,
    /// Number of open connections from each server.
    connections: Arc<Mutex<HashMap<u64, usize>>>,
    reads_begin: Arc<Notify>,
    connections_changed: Arc<Notify>,
    pub(crate) census: Census,
}

impl Inbound {
    /// Creates an inbound whose connections run on these threads.
    pub(crate) fn on(threads: Threads) -> Inbound {
        Inbound { threads, ..Inbound::default() }
    }

    pub(crate) fn threads(&self) -> &Threads {
        &self.threads
    }

    /// Notified when a leader on this server needs its short promises renewed.
    pub(crate) fn reads_begin(&self) -> &Arc<Notify> {
        &self.reads_begin
    }

    /// Counts a connection from a server, and tells the replicas of the first one.
    pub(crate) fn connection_opened(&self, server: u64) {
        let mut connections = self.connections.lock();
        if *connections.entry(server).and_modify(|open| *open += 1).or_insert(1) == 1 {
            self.set_connected(server, true);
        }
    }

    /// Counts the end of such a connection, and tells the replicas of the last one.
    pub(crate) fn connection_closed(&self, server: u64) {
        let mut connections = self.connections.lock();
        if *connections.entry(server).and_modify(|open| *open -= 1).or_default() == 0 {
            self.set_connected(server, false);
        }
    }

    /// Counts the end of all connections from a server.
    pub(crate) fn connections_reset(&self, server: u64) {
        self.connections.lock().insert(server, 1);
        self.connection_closed(server);
    }

    pub(crate) fn has_disconnected(&self, server: u64) -> bool {
        self.connections.lock().get(&server) == Some(&0)
    }

    fn set_connected(&self, server: u64, is_connected: bool) {
        self.replicas().iter().for_each(|replica| replica.set_connected(server, is_connected));
        self.connections_changed.notify_one();
    }

    pub(crate) async fn connections_changed(&self) {
        self.connections_changed.notified().await;
    }

    /// Identity of this server.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Sets the handler for messages of other servers. Only the first call has an effect.
    pub(crate) fn take_notes(&self, taker: NoteTaker) {
        let _ = self.note_taker.set(taker);
    }

    /// Sets the judge of other servers. Only the first call has an effect.
    pub(crate) fn set_handshake(&self, handshake: Arc<dyn Handshake>) {
        let _ = self.handshake.set(handshake);
    }

    /// See [`Handshake::greeting`].
    pub(crate) fn greeting(&self) -> Bytes {
        self.handshake.get().map(|handshake| handshake.greeting()).unwrap_or_default()
    }

    /// See [`Handshake::meet`].
    pub(crate) fn meet(&self, server: u64, greeting: &Bytes) -> Result<(), MeetError> {
        match self.handshake.get() {
            Some(handshake) if server != 0 => handshake.meet(server, greeting),
            _ => Ok(()),
        }
    }

    /// Reports a connection from a cluster that is not this server's; see [`Handshake::contacted_by`].
    pub(crate) fn record_contact(&self, cluster: &str) {
        let is_foreign = !cluster.is_empty() && *cluster != *self.identity.get().1;
        if is_foreign && let Some(handshake) = self.handshake.get() {
            handshake.contacted_by(cluster);
        }
    }

    /// The answer to a server that connects.
    pub(crate) fn evaluate(&self, open: &peer::Open) -> peer::Opened {
        self.record_contact(&open.cluster);
        if let Err(error) = self.identity.check(open.to, &open.cluster) {
            return peer::Opened { refused: error.to_string(), ..Default::default() };
        }
        match self.meet(open.from, &open.greeting) {
            Ok(()) => peer::Opened { greeting: self.greeting(), ..Default::default() },
            Err(error) => {
                let refused = error.to_string();
                let forgot = if let MeetError::Forgot(what) = error { what } else { String::new() };
                peer::Opened { refused, forgot, ..Default::default() }
            }
        }
    }

    /// Waits until this server has a greeting.
    pub(crate) async fn introduces_itself(&self) {
        self.identity.until(|| !self.greeting().is_empty()).await;
    }

    /// See [`Handshake::told`].
    pub(crate) fn on_data_loss(&self, forgot: &str) {
        if let Some(handshake) = self.handshake.get() {
            handshake.on_data_loss(forgot);
        }
    }

    pub(crate) fn insert(&self, replica: Arc<RaftNode>) {
        let id = (replica.shared.group.0, replica.shared.me);
        self.replicas.write().insert(id, replica);
    }

    pub(crate) fn remove(&self, group: u64, replica: u64) {
        self.replicas.write().remove(&(group, replica));
    }

    pub(crate) fn drain(&self) -> Vec<Arc<RaftNode>> {
        std::mem::take(&mut *self.replicas.write()).into_values().collect()
    }

    /// All replicas, ordered by group and replica id.
    pub(crate) fn replicas(&self) -> Vec<Arc<RaftNode>> {
        self.replicas.read().values().cloned().collect()
    }

    pub(crate) fn contains(&self, group: u64) -> bool {
        self.replicas.read().keys().any(|(here, _)| *here == group)
    }

    /// Ends all connections of peers, so that the tasks that serve them can stop.
    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Waits until [`Inbound::close`] is called.
    pub(crate) async fn closed(&self) {
        // Fails only when the sender is gone, and `self` holds it.
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }

    pub(crate) fn find(&self, group: u64, replica: u64) -> Option<Arc<RaftNode>> {
        self.replicas.read().get(&(group, replica)).cloned()
    }

    /// Answers a control request.
    pub async fn control(&self, request: peer::ControlRequest) -> peer::ControlReply {
        let peer::ControlRequest { group, to, request } = request;
        use peer::{control_reply::Reply, control_request::Request};
        let reply = match (self.find(group, to), request) {
            (_, Some(Request::Note(note))) => match self.note_taker.get() {
                Some(taker) => taker(note).map(Reply::Note).map_err(RequestError::Note),
                None => Err(RequestError::NoNoteTaker),
            },
            (_, Some(Request::Beats(beats))) => Ok(Reply::Beats(self.answer_beats(beats))),
            (Some(replica), Some(request)) => answer(&replica, request).await,
            (None, _) => Err(RequestError::NoReplica { group, replica: to }),
            (_, None) => Err(RequestError::UnknownRequest),
        };
        let reply = reply.unwrap_or_else(|error| Reply::Silent(error.to_string()));
        peer::ControlReply { reply: Some(reply) }
    }

    /// Answers a request about a snapshot.
    pub async fn snapshot(&self, request: peer::SnapshotRequest) -> peer::SnapshotReply {
        let peer::SnapshotRequest { group, to, request } = request;
        let refused = |error: RequestError| peer::SnapshotReply {
            reply: Some(peer::snapshot_reply::Reply::Refused(error.to_string())),
        };
        match (self.find(group, to), request) {
            (Some(replica), Some(request)) => {
                // A request that has arrived is processed even if the sender no longer waits.
                let environment = replica.shared.environment.clone();
                let answering =
                    environment.spawn(async move { replica.receiver.answer(&replica, request).await });
                answering.await.unwrap_or_else(|_| refused(RequestError::InstallAborted))
            }
            (None, _) => refused(RequestError::NoReplica { group, replica: to }),
            (_, None) => refused(malformed("snapshot request").into()),
        }
    }

    /// Opens the receiving end of a connection's appends. Answers go to `replies` in any order.
    pub(crate) fn session(&self, replies: Arc<dyn Replies>) -> AppendSession {
        AppendSession { inbound: self.clone(), replies }
    }
}

async fn answer(
    replica: &Arc<RaftNode>,
    request: peer::control_request::Request,
) -> Result<peer::control_reply::Reply, RequestError> {
    use peer::{control_reply::Reply, control_request::Request};
    match request {
        Request::Vote(request) => replica.vote(request).await.map(Reply::Vote),
        Request::PreVote(request) => replica.pre_vote(request).await.map(Reply::PreVote),
        Request::Transfer(request) => {
            let refused =
                replica.take_over(&request).err().map(|error| error.to_string()).unwrap_or_default();
            Ok(Reply::Transfer(wire::TransferReply { refused }))
        }
        Request::ReadIndex(request) => {
            replica.grant_read_index(request).await.map(Reply::ReadIndex).ok_or(RequestError::NotLeader)
        }
        Request::AwaitApplied(index) => Ok(Reply::Applied(replica.report_applied(index).await)),
        Request::Note(_) | Request::Beats(_) => Err(malformed("group request").into()),
    }
}

/// The receiving end of one connection's appends.
pub(crate) struct AppendSession {
    inbound: Inbound,
    replies: Arc<dyn Replies>,
}

impl AppendSession {
    /// Passes a whole request to its replica. Does not wait for the disk.
    pub(crate) fn feed(&self, frame: peer::Frame) -> Result<(), ConnectionError> {
        let peer::Frame { group, to, request, content, .. } = frame;
        let Some(peer::frame::Content::Append(append)) = content else {
            return Err(malformed("frame").into());
        };
        let append = Append::from_wire(append)?;
        match self.inbound.find(group, to) {
            Some(replica) => replica.append(append, Asker { replies: self.replies.clone(), request }),
            None => self.replies.send(request, refused(RequestError::NoReplica { group, replica: to })),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use peer::frame::Content;

    use super::*;

    #[derive(Default)]
    struct Answers(Mutex<Vec<(u64, wire::AppendReply)>>);

    impl Replies for Answers {
        fn send(&self, request: u64, append: wire::AppendReply) {
            self.0.lock().push((request, append));
        }
    }

    fn frame(stream: u64, request: u64, content: Content) -> peer::Frame {
        peer::Frame { group: 1, to: 2, stream, request, content: Some(content) }
    }

    #[test]
    fn a_request_for_a_replica_that_is_elsewhere_is_refused() {
        let answers = Arc::new(Answers::default());
        let session = Inbound::default().session(answers.clone());
        let vote = Some(wire::Vote { term: 1, replica: 1, committed: true, election: 1 });
        let append = Content::Append(wire::AppendRequest { vote, ..Default::default() });
        session.feed(frame(1, 6, append)).unwrap();
        assert_eq!(*answers.0.lock(), [(6, refused("replica 2 of group 1 is not here"))]);
    }
}
