//! The shards of a server, as one connection of its Sentinel port sees them.

use super::scene::{SentinelView, Tunables};
use super::shards::Surroundings;
use crate::command::role::DataPortRole;
use crate::users::confirm::confirm;
use futures::future::BoxFuture;
use kvorum_cluster::ShardId;
use kvorum_connection::acl;
use kvorum_connection::client::Client;
use kvorum_connection::client::auth::Author;
use kvorum_connection::command::role::Role;
use kvorum_connection::port::Port;
use kvorum_connection::route::addressing::Addressing;
use kvorum_connection::sentinel::connection::{Monitored, News};
use kvorum_connection::sentinel::session::{Session, Step};
use kvorum_connection::sentinel::table::table;
use kvorum_keyspace::Args;
use kvorum_node::{Node, TimelineEvent};
use kvorum_resp::RespSink;
use std::sync::Arc;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// What all connections of the port share.
pub(crate) struct Shards {
    node: Node,
    /// The port number that clients know, if it is a different one.
    announced: Option<u16>,
    /// The port that the server then listens on.
    listening_port: Option<u16>,
    tunables: Tunables,
}

impl Shards {
    /// For a server that listens on the port `number`. `announced` is the one that clients know, if it is a different one.
    pub(crate) fn new(node: Node, number: u16, announced: Option<u16>) -> Arc<Shards> {
        let listening_port = announced.map(|_| number);
        Arc::new(Shards { node, announced, listening_port, tunables: Tunables::default() })
    }

    pub(crate) fn for_client(self: &Arc<Self>, port: &Arc<Port>, client: &Arc<Client>) -> MonitoredShards {
        MonitoredShards {
            shards: Arc::clone(self),
            port: Arc::clone(port),
            client: Arc::clone(client),
            addressing: Addressing::of(&port.settings, client.peer),
            feed: None,
            work: None,
        }
    }

    fn scene(&self, addressing: Addressing) -> Option<SentinelView> {
        let scene = SentinelView::of(&self.node)?;
        Some(match addressing {
            Addressing::Announced => scene,
            Addressing::Internal => scene.into_internal(self.listening_port),
        })
    }

    /// An event with the addresses that the client knows.
    fn show(&self, event: &TimelineEvent, addressing: Addressing) -> News {
        let mut payload = event.payload.clone();
        if addressing == Addressing::Internal
            && let Some(scene) = SentinelView::of(&self.node)
        {
            payload = scene.internal_payload(&payload, self.listening_port);
        }
        News::Event { channel: event.event.to_string(), payload }
    }
}

pub(crate) struct MonitoredShards {
    shards: Arc<Shards>,
    port: Arc<Port>,
    client: Arc<Client>,
    addressing: Addressing,
    /// Open while the client has subscriptions.
    feed: Option<Receiver<Arc<TimelineEvent>>>,
    /// The command that the client waits for.
    work: Option<BoxFuture<'static, News>>,
}

impl Monitored for MonitoredShards {
    fn role(&self) -> Arc<dyn Role> {
        Arc::new(DataPortRole)
    }

    fn turn(&mut self, session: &mut Session, out: &mut RespSink) -> Step {
        let shards = &self.shards;
        let node = &shards.node;
        let addressing = self.addressing;
        // Opened before the requests run, so that a new subscriber misses no event.
        let feed = self.feed.take().unwrap_or_else(|| node.timeline_feed());
        let id = node.server().server_hex;
        let around = Surroundings {
            port: &self.port,
            id: &id,
            announced_port: shards.announced,
            tunables: &shards.tunables,
            scene: &|| shards.scene(addressing),
            publish: &|master, event, payload| {
                let payload = master.announced_payload(node, payload);
                node.notify_listeners(master.shard.id, master.name(), event, payload);
            },
        };
        let step = session.turn(&around, out);
        if session.is_subscriber() {
            self.feed = Some(feed);
        }
        match step {
            Step::Failover(shard) => {
                self.work = Some(Box::pin(fail_over(node.clone(), Arc::clone(&self.client), shard)));
            }
            Step::Shutdown => {
                let control = self.port.server.control.clone();
                self.work = Some(Box::pin(async move {
                    control.withdrawn().await;
                    News::ShutdownWithdrawn
                }));
            }
            Step::Read | Step::Again | Step::Close => {}
        }
        step
    }

    async fn news(&mut self) -> News {
        loop {
            tokio::select! {
                Some(event) = async { Some(self.feed.as_mut()?.recv().await) } => match event {
                    Ok(event) => return self.shards.show(&event, self.addressing),
                    Err(RecvError::Lagged(missed)) => return News::Lagged(missed),
                    // The node has stopped.
                    Err(RecvError::Closed) => self.feed = None,
                },
                Some(outcome) = async { Some(self.work.as_mut()?.await) } => {
                    self.work = None;
                    return outcome;
                }
                else => std::future::pending().await,
            }
        }
    }
}

async fn fail_over(node: Node, client: Arc<Client>, shard: ShardId) -> News {
    const REQUEST: Args<'static> = &[b"sentinel", b"failover"];
    let container = table().lookup(REQUEST[0]).expect("the Sentinel port has this command");
    let author = Author::new(&client, acl::named(container, REQUEST), REQUEST);
    if Author::confirms_failovers(&client)
        && let Err(error) = confirm(&author, &node).await
    {
        return News::Denied(error);
    }
    News::FailedOver(node.transfer(shard, None).await)
}
