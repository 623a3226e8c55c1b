//! Connects the sessions of the proxy's port to the accounts of their users.

use super::Shared;
use super::accounts::account::Account;
use super::accounts::turns::Party;
use super::error::{Retries, UpstreamError};
use super::pubsub::feed::FlushTimeout;
use super::pubsub::monitor::Monitoring;
use crate::role::upstream::{MessageOrigin, Upstream};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use kvorum_cluster::Mode;
use kvorum_connection::client::Client;
use kvorum_connection::client::pubsub::check_room;
use kvorum_connection::command::proxy_protocol::clients::claim_prefix;
use kvorum_connection::command::proxy_protocol::for_proxy::{check_request, run_request};
use kvorum_connection::command::role::relay::{ListenChange, RunContext};
use kvorum_connection::command::{changes_settings, uses_counters};
use kvorum_connection::executor::is_audited;
use kvorum_connection::port::routers::Routers;
use kvorum_connection::route::UNKNOWN;
use kvorum_connection::stats::count_relayed_error;
use kvorum_connection::stats::notices::Notice;
use kvorum_endpoint::Router;
use kvorum_keyspace::{Args, Command, DATABASES, Error, Flags, Outcome};
use kvorum_replica::Publication;
use kvorum_resp::client::Reply;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) struct ClusterUpstream {
    shared: Arc<Shared>,
    /// By client ID.
    monitors: Mutex<BTreeMap<u64, Monitoring>>,
    /// By client ID: the accounts whose feeds it has joined. A subscription stays with the user that began it.
    feeds: Mutex<BTreeMap<u64, Vec<Arc<Account>>>>,
}

impl ClusterUpstream {
    pub(super) fn new(shared: &Arc<Shared>) -> ClusterUpstream {
        ClusterUpstream { shared: Arc::clone(shared), monitors: Mutex::default(), feeds: Mutex::default() }
    }

    async fn change_monitor(&self, client: &Arc<Client>, change: &ListenChange) -> Outcome {
        match change {
            ListenChange::Monitor if !self.monitors.lock().contains_key(&client.id) => {
                let monitoring = self.shared.monitor(client).await?;
                self.monitors.lock().insert(client.id, monitoring);
            }
            ListenChange::Prune if client.monitors.is_on() => {}
            ListenChange::Prune | ListenChange::Reset => _ = self.monitors.lock().remove(&client.id),
            _ => {}
        }
        Ok(())
    }

    /// Applies a change of subscriptions to the client's feeds.
    async fn change_feeds(&self, client: &Arc<Client>, change: &mut ListenChange) -> Outcome {
        // Messages in transit belong to the subscriptions before a change. A pipeline of changes waits only once.
        let follows_change = client.has_unannounced.is_on();
        if let ListenChange::Subscribe(kind, names) = change {
            check_room(client, names.iter().map(Vec::as_slice))?;
            let account = self.shared.account_of(client)?;
            if !follows_change {
                account.flush_feed(FlushTimeout::Own).await?;
            }
            names.retain(|name| !client.is_subscribed(*kind, name));
            account.feed.subscribe(client, *kind, std::mem::take(names));
            let mut feeds = self.feeds.lock();
            let joined = feeds.entry(client.id).or_default();
            joined.retain(|other| !Arc::ptr_eq(other, &account) && other.feed.has_member(client));
            joined.push(account);
            return Ok(());
        }
        let accounts = self.feeds.lock().get(&client.id).cloned().unwrap_or_default();
        for account in &accounts {
            let feed = &account.feed;
            // Without a server, the counts follow later.
            let flush = async || _ = account.flush_feed(FlushTimeout::Shared).await;
            match change {
                ListenChange::Unsubscribe(kind, names) => {
                    if !follows_change && feed.has_member(client) {
                        flush().await;
                    }
                    let all = if names.is_empty() { feed.names_of(client) } else { BTreeSet::new() };
                    let named = names.iter().map(|name| (*kind, Bytes::copy_from_slice(name)));
                    feed.unsubscribe(client, all.into_iter().filter(|name| name.0 == *kind).chain(named));
                }
                ListenChange::Prune | ListenChange::Reset => {
                    let mut ended = feed.names_of(client);
                    if matches!(change, ListenChange::Prune) {
                        ended.retain(|(kind, name)| !client.is_subscribed(*kind, name));
                    }
                    if !ended.is_empty() {
                        flush().await;
                        feed.unsubscribe(client, ended);
                        flush().await;
                    }
                }
                ListenChange::Flush | ListenChange::Confirm => flush().await,
                _ => {}
            }
        }
        Ok(())
    }
}

impl Routers for ClusterUpstream {
    fn router(&self, client: &Client) -> Option<Router> {
        self.shared.account_of(client).ok()?.router()
    }

    fn layout(&self) -> Option<(Mode, u16)> {
        let first = *self.shared.layout.get()?;
        Some(if self.shared.has_pinned_databases.is_on() { (Mode::Cluster, DATABASES) } else { first })
    }

    fn is_converted(&self) -> bool {
        self.shared.is_converted.is_on()
    }
}

impl Upstream for ClusterUpstream {
    fn discovered(&self) -> BoxFuture<'_, Outcome> {
        Box::pin(async {
            let retries = Retries::within(self.shared.hold_time());
            while self.shared.port.server.users.are_unknown() {
                let failures = self.shared.contact.lock().clone().err().unwrap_or_default();
                retries.after(failures.into()).await?;
            }
            Ok(())
        })
    }

    fn verify<'a>(
        &'a self,
        client: &'a Client,
        user: &'a [u8],
        password: &'a [u8],
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async { Ok(self.shared.verify_password(client, user, password).await?) })
    }

    fn recheck<'a>(
        &'a self,
        client: &'a Client,
        db: u16,
        args: Args<'a>,
        context: RunContext,
    ) -> BoxFuture<'a, ()> {
        let db = client.if_restricted(|user| user.names_databases().then_some(db)).flatten();
        // Without a server, the known rules decide.
        Box::pin(async move {
            _ = self.shared.forward(client, &check_request(context, db, args), Purpose::Check).await
        })
    }

    fn report(&self, client: &Arc<Client>, notice: Notice, description: &[u8]) {
        let Some(subcommand) = notice.subcommand() else { return };
        let request = [subcommand, description].map(<[u8]>::to_vec);
        let shared = Arc::clone(&self.shared);
        let client = Arc::clone(client);
        tokio::spawn(async move { _ = shared.forward(&client, &request, Purpose::Notice).await });
    }

    fn run(
        &self,
        client: &Arc<Client>,
        command: &'static Command,
        args: Args<'_>,
        context: RunContext,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        if changes_settings(command) {
            self.shared.warn_of_own_settings(args);
        }
        let request = run_request(client, context, args);
        let shared = Arc::clone(&self.shared);
        let client = Arc::clone(client);
        Box::pin(async move {
            let reply = shared.forward(&client, &request, Purpose::Run(command)).await;
            if let Some(error) = reply.as_ref().ok().and_then(|reply| reply.strip_prefix(b"-")) {
                count_relayed_error(&shared.port.stats, error.trim_ascii_end());
            }
            // MIGRATE deletes its keys over the links of a server.
            if let Some(cache) = shared.cache.as_ref().filter(|_| command.flags.has(Flags::WRITE)) {
                cache.suspend();
            }
            if changes_state(command) && ["acl", "config"].contains(&command.container()) {
                // As on a server, a change to users or limits applies to all clients before it is acknowledged.
                let accounts = shared.accounts.all();
                join_all(accounts.iter().map(|account| account.refresh())).await;
            }
            reply
        })
    }

    fn publish(
        &self,
        client: &Client,
        message: Publication,
        origin: MessageOrigin,
    ) -> BoxFuture<'static, Result<usize, Error>> {
        let queued = self
            .shared
            .account_of(client)
            .map(|account| account.publish(message, origin, client.generation()));
        Box::pin(async { queued?.await.unwrap_or(Err(Error::new(UNKNOWN))) })
    }

    fn publishing_lags(&self, client: &Client) -> bool {
        self.shared.account_of(client).is_ok_and(|account| account.publisher.lags())
    }

    fn listen<'a>(&'a self, client: &'a Arc<Client>, mut change: ListenChange) -> BoxFuture<'a, Outcome> {
        Box::pin(async move {
            self.change_monitor(client, &change).await?;
            self.change_feeds(client, &mut change).await
        })
    }

    fn leave(&self, client: &Client) {
        self.monitors.lock().remove(&client.id);
        let accounts = self.feeds.lock().remove(&client.id);
        for account in accounts.unwrap_or_default() {
            account.feed.leave(client);
        }
    }
}

/// Why a request goes to a server.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    Run(&'static Command),
    Check,
    Notice,
}

fn changes_state(command: &Command) -> bool {
    is_audited(command) || command.is_write()
}

impl Shared {
    /// Sends a subcommand of KVORUM to the client's home server, and returns its string reply, or the encoded
    /// error of a command that it has run. If the reply is lost, the request is repeated unless it changes state.
    pub(super) async fn forward(
        &self,
        client: &Client,
        request: &[Vec<u8>],
        purpose: Purpose,
    ) -> Result<Bytes, Error> {
        let may_repeat = !matches!(purpose, Purpose::Run(command) if changes_state(command));
        let account = self.account_of(client)?;
        let retries = Retries::within(self.hold_time());
        let _own_turn = self.await_turn(Party::of(client), &retries).await?;
        let _users_turn = self.await_turn(Party::User(account.name.clone()), &retries).await?;
        loop {
            let mut connection = account.await_connection(&retries).await?;
            let address = connection.address.clone();
            if matches!(purpose, Purpose::Run(command) if uses_counters(command))
                && let Err(error) = self.report_now(&account, &mut connection).await
            {
                retries.after(error).await?;
                continue;
            }
            let has_claim = !matches!(purpose, Purpose::Notice);
            let prefix = if has_claim { claim_prefix(client) } else { vec![b"KVORUM".into()] };
            connection.resp.queue(&Vec::from_iter(prefix.iter().chain(request)));
            match account.while_home_is(&address, connection.next_reply()).await {
                Ok(reply) => {
                    account.put_back(connection);
                    return match reply {
                        Ok(Reply::String(encoded)) => Ok(encoded),
                        Ok(_) => Err(UpstreamError::Unsupported.into()),
                        Err(error) if matches!(purpose, Purpose::Run(_)) => {
                            Ok([b"-", error.text(), b"\r\n"].concat().into())
                        }
                        Err(error) => Err(error),
                    };
                }
                Err(error) if may_repeat => retries.after(error).await?,
                Err(_) => {
                    self.port.stats.unknown_outcomes.fetch_add(1, Ordering::Relaxed);
                    return Err(Error::new(UNKNOWN));
                }
            }
        }
    }
}
