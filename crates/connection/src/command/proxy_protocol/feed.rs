//! The commands with which a proxy keeps the messages of its clients across a change of servers.
//!
//! - `KVORUM FEED OPEN token epoch` makes the connection that of a [feed](crate::client::pubsub::feed_counts).
//! - `KVORUM FEED COUNT [kind count name ...]` sets the numbers of subscribers. Each name needs the permission to
//!   subscribe to it.
//! - `KVORUM FEED START [cursor]` removes the names that were not counted on this connection, and begins to deliver.
//! - `KVORUM FEED CLOSE` ends the feed, so that the connection can carry other commands.
//! - `KVORUM PROPAGATION` replies with the two numbers of a `Propagation`.
//!
//! COUNT and START reply once the other servers have the counts, and after all earlier messages. The reply has the
//! IDs that sources have reached since the last one, and the positions of the names that were rejected.

use super::for_proxy::{FLAGS, NO_CLUSTER, check_attached, hashed};
use crate::acl::Context;
use crate::client::monitor;
use crate::client::pubsub::feed_counts::FeedKey;
use crate::client::pubsub::order::Cursor;
use crate::client::pubsub::{Kind, check_room};
use crate::command::session::Session;
use crate::command::{
    Answer, Call, DONE, DeferredReply, IN_ORDER, by_server, in_order, integer, lookup, reply, serve,
};
use crate::port::Port;
use kvorum_keyspace::{Args, Command, Error, Sink};
use kvorum_resp::RespSink;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(in crate::command) const FEED: Command = serve("kvorum|feed", -3, &in_order(feed))
    .secret(|_, n| n > 2)
    .flags(FLAGS)
    .flags("for_subscribers")
    .usage("step [arg [arg ...]]")
    .about("connection", "7.4.0", "Carries the subscriptions of a proxy's clients");
pub(in crate::command) const PROPAGATION: Command = serve(
    "kvorum|propagation",
    2,
    &by_server(IN_ORDER).or_else(|call| check_attached(call.session, call.context.port).and(Err(NO_CLUSTER))),
)
.flags(FLAGS)
.about("connection", "7.4.0", "Tells a proxy which messages the other servers have");

const NOT_OPENED: Error =
    Error::new("ERR the feed has a later connection, or the server has no memory for it");

/// What a server remembers about the connection of a feed.
#[derive(Debug, Default)]
pub struct FeedConnection {
    /// The cluster has listened for the feed without interruption.
    was_known: bool,
    /// The version of the journal in the last reply.
    version: u64,
}

fn number<T: TryFrom<i64>>(text: &[u8]) -> Result<T, Error> {
    T::try_from(integer(text)?).map_err(|_| Error::SYNTAX)
}

fn feed(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let port = context.port;
    check_attached(session, port)?;
    let channels = &port.server.channels;
    let mut rejected = Vec::new();
    match &args[2..] {
        [b"OPEN", token, epoch] if !session.client.is_subscriber() => {
            let id =
                hashed(&[hashed(session.client.login().name()).to_be_bytes().as_slice(), token].concat());
            let opened = channels.open_feed(FeedKey { id, epoch: number(epoch)? }, &session.client);
            session.proxy.feed.was_known = opened.ok_or(NOT_OPENED)?;
            out.ok();
            return DONE;
        }
        _ if session.client.feed.get().is_none() => return Err(Error::SYNTAX),
        [b"CLOSE"] => {
            channels.leave(&session.client);
            session.proxy.feed = FeedConnection::default();
            // Under the lock of deliveries, so that no frame follows.
            channels.flush_feed(&session.client, &mut 0);
            out.ok();
            return DONE;
        }
        [b"COUNT", counts @ ..] if counts.len().is_multiple_of(3) => rejected = count(session, counts, port)?,
        [b"START", encoded @ ..] if encoded.len() <= 1 => {
            let resumption = encoded.first().map(|encoded| {
                let mut cursor = Cursor::default();
                cursor.advance(encoded);
                (cursor, session.proxy.feed.was_known)
            });
            channels.start_feed(&session.client, resumption, &port.settings);
        }
        _ => return Err(Error::SYNTAX),
    }
    let (messages, progress) = channels.flush_feed(&session.client, &mut session.proxy.feed.version);
    out.append_raw(&messages);
    let write = move |out: &mut RespSink| {
        out.array(3);
        out.bulk(b"cursor");
        out.bulk(&progress);
        out.array(rejected.len());
        for position in rejected {
            out.count(position);
        }
    };
    if args[2..] == [b"COUNT"] {
        write(out);
        return DONE;
    }
    let server = Arc::clone(&port.server);
    // Messages pass this reply, so a paused peer delays only the confirmation.
    let announced = async move {
        server.channels.announcements.flushed().await;
        reply(write)
    };
    DeferredReply { ends_with_client: true, is_idle: true, ..DeferredReply::new(announced).before_next() }
        .answer()
}

/// Sets the counts, and returns the positions of the rejected names.
fn count(session: &Session, counts: Args<'_>, port: &Port) -> Result<Vec<usize>, Error> {
    let client = &session.client;
    // A feed is never evicted, so it must not use up `maxmemory-clients`.
    let limit = port.server.allowance.reply_bytes(false) / 2;
    let has_room = || (client.subscription_bytes.load(Ordering::Relaxed) as u64) < limit;
    let mut rejected = Vec::new();
    for (position, row) in counts.as_chunks::<3>().0.iter().enumerate() {
        let kind = *Kind::ALL.get(number::<usize>(row[0])?).ok_or(Error::SYNTAX)?;
        let count: u32 = number(row[1])?;
        let name = row[2];
        let subscribe = lookup(kind.commands()[0].as_bytes()).ok_or(Error::SYNTAX)?;
        let args = [subscribe.name.as_bytes(), name];
        let is_admitted = count == 0
            || session.permit(subscribe, &args, Context::Request, port).is_ok()
                && (client.is_subscribed(kind, name) || check_room(client, [name]).is_ok() && has_room());
        match is_admitted.then(|| port.server.channels.count_for_feed(client, kind, name, count)).flatten() {
            None => rejected.push(position),
            Some(before) if before != count && port.is_monitored() => {
                let word = kind.commands()[usize::from(count < before)].as_bytes();
                let line = monitor::line(&client.peer, 0, subscribe, &[word, name]);
                port.notify_monitors(&line.unwrap_or_default());
            }
            Some(_) => {}
        }
    }
    Ok(rejected)
}
