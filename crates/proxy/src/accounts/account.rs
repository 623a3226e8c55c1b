//! One user's access to the cluster: its passwords, its links, and its other connections.
//!
//! All clients of the user share it. Their administrative commands and pub/sub traffic go to one *home*
//! server, which changes only when that server fails.

use crate::Shared;
use crate::error::{Retries, UpstreamError};
use crate::pubsub::feed::Feed;
use crate::pubsub::monitor::MonitorFeed;
use crate::pubsub::publish::Publisher;
use crate::role::upstream::MessageOrigin;
use crate::servers::dial::{STEP_TIMEOUT, ServerConnection};
use crate::servers::follow::Followed;
use futures::future::BoxFuture;
use kvorum_cluster::{Address, ShardId};
use kvorum_config::Password;
use kvorum_connection::acl::DEFAULT;
use kvorum_connection::client::counts::{ClientCounts, ClientReport};
use kvorum_connection::client::tracking::cache_feed;
use kvorum_endpoint::{ConnectError, LINK_VERSION, LeaderView, LinkStream, Message, Router, Transport};
use kvorum_keyspace::Error;
use kvorum_replica::Publication;
use kvorum_resp::BufferMeter;
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// How many of a user's most recently verified passwords are kept.
const MAX_PASSWORDS: usize = 4;
/// How many idle connections a user keeps.
const MAX_IDLE: usize = 4;

/// How many idle connections remain when one is taken. A full server would not let the user replace them.
#[derive(Clone, Copy)]
pub(crate) enum Kept {
    None = 0,
    ForCommands = 1,
}

pub(crate) struct Account {
    pub(crate) shared: Arc<Shared>,
    pub(crate) name: Vec<u8>,
    /// Newest first. Each verification makes a new `Arc`, so that a delayed rejection cannot undo it.
    passwords: Mutex<Vec<Arc<Password>>>,
    pub(crate) followed: watch::Sender<Followed>,
    /// Authenticated connections to the home server's endpoint.
    idle: Mutex<Vec<ServerConnection>>,
    router: Mutex<Option<Router>>,
    pub(crate) publisher: Publisher,
    pub(crate) feed: Feed,
    pub(crate) monitors: Mutex<Weak<MonitorFeed>>,
    /// Its clients, when they were last counted.
    pub(crate) clients: Mutex<ClientReport>,
    /// Notified whenever a followed server answers.
    pub(crate) heartbeat: Notify,
    pub(crate) closed: CancellationToken,
}

impl Account {
    pub(crate) fn new(shared: &Arc<Shared>, name: &[u8]) -> Arc<Account> {
        Arc::new(Account {
            shared: Arc::clone(shared),
            name: name.to_vec(),
            passwords: Mutex::default(),
            followed: watch::Sender::default(),
            idle: Mutex::default(),
            router: Mutex::default(),
            publisher: Publisher::default(),
            feed: Feed::default(),
            monitors: Mutex::default(),
            clients: Mutex::new(ClientReport { reporter: rand::random(), counts: ClientCounts::default() }),
            heartbeat: Notify::new(),
            closed: CancellationToken::new(),
        })
    }

    /// Runs a task until the account closes.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.closed.clone().run_until_cancelled_owned(task));
    }

    /// Ends the tasks and connections, and forgets the passwords.
    pub(crate) fn close(&self) {
        self.closed.cancel();
        self.passwords.lock().clear();
        self.release_connections();
    }

    /// Closes the links and idle connections. They reopen on demand.
    pub(crate) fn release_connections(&self) {
        self.router.lock().take();
        self.idle.lock().clear();
    }

    /// Whether it is in use even if no client is logged in as its user.
    pub(crate) fn carries_messages(&self) -> bool {
        !self.publisher.is_empty() || !self.feed.is_empty() || self.monitors.lock().strong_count() > 0
    }

    pub(crate) fn has_password(&self, password: &Password) -> bool {
        self.passwords.lock().iter().any(|other| **other == *password)
    }

    pub(crate) fn has_any_password(&self) -> bool {
        !self.passwords.lock().is_empty()
    }

    /// Keeps a password that a server has just accepted.
    pub(crate) fn add_password(&self, password: Password) {
        let mut passwords = self.passwords.lock();
        passwords.retain(|other| **other != password);
        passwords.insert(0, Arc::new(password));
        passwords.truncate(MAX_PASSWORDS);
    }

    /// Authenticates a new connection as this user. Passwords that no longer work are forgotten.
    pub(crate) async fn authenticate(&self, connection: &mut ServerConnection) -> Result<(), UpstreamError> {
        if self.name == DEFAULT && !connection.status.needs_login {
            return Ok(());
        }
        let passwords = self.passwords.lock().clone();
        let is_stale = connection.status.version < self.shared.accounts.version_of(&self.name);
        for password in passwords {
            if connection.authenticate(None, &self.name, password.reveal()).await? {
                return Ok(());
            }
            if !is_stale {
                self.passwords.lock().retain(|other| !Arc::ptr_eq(other, &password));
            }
        }
        let may_succeed_later = is_stale || self.has_any_password();
        Err(if may_succeed_later { UpstreamError::Stale } else { UpstreamError::Revoked })
    }

    async fn connect(&self, address: Address) -> Result<ServerConnection, UpstreamError> {
        let mut connection = self.shared.servers.connect(address).await?;
        self.authenticate(&mut connection).await?;
        Ok(connection)
    }

    /// A connection to the home server's endpoint that has just answered. It refreshes the user's rules.
    async fn take_connection(&self, kept: Kept) -> Result<ServerConnection, UpstreamError> {
        let home = self.home().await?;
        let connection = self.while_home_is(&home, Box::pin(self.reuse_or_connect(&home, kept))).await?;
        self.shared.record(self, &connection.status);
        Ok(connection)
    }

    /// A connection for messages, which may keep it for long. Server commands get theirs first.
    pub(crate) async fn take_dedicated(&self) -> Result<ServerConnection, UpstreamError> {
        let home = self.home().await?;
        if !self.idle.lock().iter().any(|idle| idle.address == home) {
            self.refresh().await?;
        }
        match self.take_connection(Kept::ForCommands).await {
            // After a password change, there is no other.
            Err(UpstreamError::Revoked) => self.take_connection(Kept::None).await,
            outcome => outcome,
        }
    }

    /// A connection for one server command. Waits through a failover.
    pub(crate) async fn await_connection(
        &self,
        retries: &Retries,
    ) -> Result<ServerConnection, UpstreamError> {
        loop {
            match self.take_connection(Kept::None).await {
                Ok(connection) => return Ok(connection),
                // After a password change, clients take turns on the connections that remain.
                Err(UpstreamError::Revoked) if !self.closed.is_cancelled() => {
                    retries.after(UpstreamError::NoServer).await.map_err(|_| UpstreamError::Revoked)?;
                }
                Err(error) => retries.after(error).await?,
            }
        }
    }

    async fn reuse_or_connect(&self, home: &Address, kept: Kept) -> Result<ServerConnection, UpstreamError> {
        while let Some(mut connection) = self.pop_idle(home, kept) {
            if connection.refresh().await.is_ok() {
                return Ok(connection);
            }
        }
        let mut connection = self.connect(home.clone()).await?;
        connection.attach().await?;
        Ok(connection)
    }

    fn pop_idle(&self, home: &Address, kept: Kept) -> Option<ServerConnection> {
        let mut idle = self.idle.lock();
        idle.retain(|connection| connection.address == *home);
        if idle.len() > kept as usize { idle.pop() } else { None }
    }

    /// Keeps a connection that has no pending reply and no subscription.
    pub(crate) fn put_back(&self, connection: ServerConnection) {
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE {
            idle.push(connection);
        }
    }

    pub(crate) fn has_spare(&self) -> bool {
        !self.idle.lock().is_empty()
    }

    /// Opens a spare connection in the background, which stays usable if the password is changed later.
    fn keep_spare(self: &Arc<Self>) {
        if self.has_spare() {
            return;
        }
        let account = Arc::clone(self);
        let open = async move {
            let mut connection = account.connect(account.home().await?).await?;
            connection.attach().await?;
            account.put_back(connection);
            Ok::<(), UpstreamError>(())
        };
        self.spawn(async { _ = open.await });
    }

    /// Fetches the user's current rules.
    pub(crate) async fn refresh(&self) -> Result<(), UpstreamError> {
        self.take_connection(Kept::None).await.map(|connection| self.put_back(connection))
    }

    /// The home server. Waits briefly, because a new account has none yet.
    async fn home(&self) -> Result<Address, UpstreamError> {
        const WAIT: Duration = Duration::from_millis(250);
        if self.closed.is_cancelled() {
            return Err(UpstreamError::Revoked);
        }
        let mut followed = self.followed.subscribe();
        let found = timeout(WAIT, followed.wait_for(|followed| followed.home().is_some())).await;
        found.ok().and_then(|followed| followed.ok()?.home().cloned()).ok_or(UpstreamError::NoServer)
    }

    /// Runs `work` on a connection to `address`. Gives up when another server becomes the home server, or
    /// when there is none for the hold time. A slow command on a healthy server has no timeout.
    pub(crate) async fn while_home_is<T>(
        &self,
        address: &Address,
        work: impl Future<Output = Result<T, UpstreamError>>,
    ) -> Result<T, UpstreamError> {
        let moved = async {
            let mut followed = self.followed.subscribe();
            loop {
                let is_home = followed.borrow_and_update().home().map(|home| home == address);
                match is_home {
                    Some(true) => _ = followed.changed().await,
                    Some(false) => return,
                    None if timeout(self.shared.hold_time(), followed.changed()).await.is_ok() => {}
                    None => return,
                }
            }
        };
        tokio::select! {
            biased;
            outcome = work => outcome,
            // Nothing detects a hung server any more.
            () = async { self.closed.cancelled().await; sleep(STEP_TIMEOUT).await } => Err(UpstreamError::Revoked),
            () = moved => Err(UpstreamError::Timeout),
        }
    }

    /// The user's router. It links to all leaders at once, because the password may not work later.
    pub(crate) fn router(self: &Arc<Self>) -> Option<Router> {
        let mut router = self.router.lock();
        if router.is_none() && !self.closed.is_cancelled() {
            let views = self.shared.servers.views.subscribe();
            let server = &self.shared.port.server;
            let stats = Arc::clone(&server.links.stats);
            let links = Arc::new(UserLinks(Arc::clone(self)));
            let router = router.insert(Router::new(links, views, stats, Arc::clone(&server.stalls)));
            if let Some(cache) = &self.shared.cache {
                router.use_cache(cache_feed(Arc::clone(cache)));
            }
            router.keep_connected();
            self.keep_spare();
        }
        router.clone()
    }
}

async fn into_link(mut connection: ServerConnection) -> Result<LinkStream, UpstreamError> {
    connection.step(&[b"KVORUM", b"LINK", LINK_VERSION.to_string().as_bytes()]).await?;
    Ok(Box::new(connection.resp.into_stream()))
}

/// Opens links on data ports as one user.
struct UserLinks(Arc<Account>);

impl Transport for UserLinks {
    fn connect(
        &self,
        _: ShardId,
        leader: &LeaderView,
    ) -> BoxFuture<'static, Result<LinkStream, ConnectError>> {
        let account = Arc::clone(&self.0);
        let address = account.shared.servers.seeds.addresses.client_port(&leader.address);
        let link = async move {
            let connected = account.connect(address).await;
            if matches!(connected, Err(UpstreamError::Revoked)) {
                // Without this shard, the clients are better off reconnecting with a current password.
                account.shared.accounts.revoke(&account);
                if !account.closed.is_cancelled() {
                    return Err(UpstreamError::Stale);
                }
            }
            into_link(connected?).await
        };
        Box::pin(async {
            link.await.map_err(|error: UpstreamError| match error.is_permanent() {
                true => {
                    ConnectError::Refused(String::from_utf8_lossy(Error::from(error).text()).into_owned())
                }
                false => ConnectError::Unreachable(io::Error::other(error)),
            })
        })
    }

    fn connect_witness(
        &self,
        _: ShardId,
        follower: &LeaderView,
    ) -> BoxFuture<'static, Result<LinkStream, ConnectError>> {
        let account = Arc::clone(&self.0);
        let address = account.shared.servers.seeds.addresses.client_port(&follower.address);
        let link = async move { into_link(account.connect(address).await?).await };
        Box::pin(async { Ok(link.await.map_err(io::Error::other)?) })
    }

    fn hold_time(&self) -> Duration {
        self.0.shared.hold_time()
    }

    fn meter(&self) -> Box<dyn BufferMeter> {
        self.0.shared.port.server.allowance.meter()
    }

    fn publish(&self, messages: Vec<Message>) {
        for Message { channel, message, sharded, .. } in messages {
            drop(self.0.publish(
                Publication { channel, message, sharded, ..Publication::default() },
                MessageOrigin::Committed,
                None,
            ));
        }
    }
}
