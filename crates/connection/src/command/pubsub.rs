//! SUBSCRIBE, PUBLISH and their relatives.

use super::session::Session;
use super::{Answer, Call, DONE, ProxyStep, at_once, in_order, observing, serve};
use crate::client::pubsub::{Kind, check_room};
use crate::port::PortContext;
use crate::route;
use crate::route::addressing::Addressing;
use bytes::Bytes;
use kvorum_cluster::Mode;
use kvorum_keyspace::command::{KeySpec, key, keys};
use kvorum_keyspace::{Args, Command, Error, Flags, Run, Sink, slot_of};
use kvorum_replica::Publication;
use kvorum_resp::RespSink;

const CHANNEL: &[KeySpec] = &[key(1, "not_key")];
const CHANNELS: &[KeySpec] = &[keys(1, -1, 1, "not_key")];

pub(super) static COMMANDS: &[Command] = &[
    serve("publish", 3, &in_order(publish).on_server())
        .flags("pubsub loading stale fast publishes")
        .usage("channel message")
        .about("pubsub", "2.0.0", "Sends a message to a channel"),
    serve("spublish", 3, &in_order(spublish).on_server())
        .flags("pubsub loading stale fast publishes sharded")
        .keys(CHANNEL)
        .usage("shardchannel message")
        .about("pubsub", "7.0.0", "Publishes within the shard that owns the channel"),
    subscribing(
        "subscribe",
        -2,
        &in_order(subscribe).stateful().in_proxy(ProxyStep::Subscription(Kind::Channel)).on_server(),
    )
    .flags("for_subscribers subscription subscribes")
    .usage("channel [channel ...]")
    .about("pubsub", "2.0.0", "Subscribes to channels"),
    subscribing(
        "psubscribe",
        -2,
        &in_order(psubscribe).stateful().in_proxy(ProxyStep::Subscription(Kind::Pattern)).on_server(),
    )
    .flags("for_subscribers subscription subscribes patterns")
    .usage("pattern [pattern ...]")
    .about("pubsub", "2.0.0", "Subscribes to channels that match patterns"),
    subscribing(
        "ssubscribe",
        -2,
        &in_order(ssubscribe).stateful().in_proxy(ProxyStep::Subscription(Kind::Sharded)).on_server(),
    )
    .flags("for_subscribers subscription subscribes")
    .keys(CHANNELS)
    .usage("shardchannel [shardchannel ...]")
    .about("pubsub", "7.0.0", "Subscribes to shard channels"),
    subscribing(
        "unsubscribe",
        -1,
        &in_order(unsubscribe).stateful().in_proxy(ProxyStep::Subscription(Kind::Channel)).on_server(),
    )
    .flags("for_subscribers subscription")
    .usage("[channel [channel ...]]")
    .about("pubsub", "2.0.0", "Unsubscribes from channels"),
    subscribing(
        "punsubscribe",
        -1,
        &in_order(punsubscribe).stateful().in_proxy(ProxyStep::Subscription(Kind::Pattern)).on_server(),
    )
    .flags("for_subscribers subscription")
    .usage("[pattern [pattern ...]]")
    .about("pubsub", "2.0.0", "Unsubscribes from patterns"),
    subscribing(
        "sunsubscribe",
        -1,
        &in_order(sunsubscribe).stateful().in_proxy(ProxyStep::Subscription(Kind::Sharded)).on_server(),
    )
    .flags("for_subscribers subscription")
    .keys(CHANNELS)
    .usage("[shardchannel [shardchannel ...]]")
    .about("pubsub", "7.0.0", "Unsubscribes from shard channels"),
    Command::new("pubsub", -2, Run::Container)
        .about("pubsub", "2.8.0", "Inspects pub/sub subscriptions")
        .subcommands(&[
            state("pubsub|channels", -2, &observing(channels).on_server()).usage("[pattern]").about(
                "pubsub",
                "2.8.0",
                "Lists channels with subscribers",
            ),
            state("pubsub|numpat", 2, &observing(numpat).on_server()).about(
                "pubsub",
                "2.8.0",
                "Counts subscribed patterns",
            ),
            state("pubsub|numsub", -2, &observing(numsub).on_server())
                .usage("[channel [channel ...]]")
                .about("pubsub", "2.8.0", "Counts subscribers per channel"),
            state("pubsub|shardchannels", -2, &observing(shardchannels).on_server())
                .usage("[pattern]")
                .about("pubsub", "7.0.0", "Lists shard channels with subscribers"),
            state("pubsub|shardnumsub", -2, &observing(shardnumsub).on_server())
                .usage("[shardchannel [shardchannel ...]]")
                .about("pubsub", "7.0.0", "Counts subscribers per shard channel"),
            serve("pubsub|help", 2, &at_once(help)).flags("loading stale").about(
                "pubsub",
                "6.2.0",
                "Describes the subcommands",
            ),
        ]),
];

const fn subscribing(name: &'static str, arity: i8, service: &'static super::Service) -> Command {
    serve(name, arity, service).flags("pubsub noscript loading stale")
}

const fn state(name: &'static str, arity: i8, service: &'static super::Service) -> Command {
    serve(name, arity, service).flags("pubsub loading stale")
}

/// The error for a command that a client with subscriptions may not run in RESP2.
pub(crate) fn not_for_subscribers(command: &Command) -> Error {
    Error::owned(format!(
        "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
        command.name
    ))
}

/// The message of PUBLISH or SPUBLISH.
pub fn publication(command: &Command, args: Args<'_>) -> Publication {
    let bytes = Bytes::copy_from_slice;
    Publication {
        channel: bytes(args[1]),
        message: bytes(args[2]),
        sharded: command.flags.has(Flags::SHARDED),
        ..Publication::default()
    }
}

fn publish(Call { session, command, args, context, out }: Call<'_>) -> Answer {
    let id = session.proxy.take_message_id();
    out.count(context.publish(Publication { id, ..publication(command, args) }));
    DONE
}

fn spublish(call: Call<'_>) -> Answer {
    check_shard(call.context, call.session.addressing, &call.args[1..2])?;
    publish(call)
}

/// Checks that the shard behind the port has the slot of these channels.
fn check_shard(context: PortContext<'_>, addressing: Addressing, channels: Args<'_>) -> Result<(), Error> {
    let Some(replica) = context.shown_replica() else { return Ok(()) };
    let view = replica.view();
    let Some(slot) = channels.first().map(|channel| slot_of(channel)) else { return Ok(()) };
    if view.topology.mode != Mode::Cluster {
        return Ok(());
    }
    if channels.iter().any(|channel| slot_of(channel) != slot) {
        return Err(Error::new("CROSSSLOT Keys in request don't hash to the same slot"));
    }
    let shard = view.topology.shard_of_slot(slot);
    match shard.is_some_and(|shard| shard.replicas.iter().any(|member| member.id == replica.id())) {
        true => Ok(()),
        false => Err(Error::owned(route::redirection(&view, replica.id(), slot, addressing))),
    }
}

/// Writes the news about a subscription.
fn confirm(word: &str, name: Option<&[u8]>, kind: Kind, session: &Session, out: &mut RespSink) {
    out.push(3);
    out.bulk(word.as_bytes());
    out.bulk_or_null(name);
    out.count(match kind {
        Kind::Sharded => session.subscriptions(Kind::Sharded),
        _ => session.subscriptions(Kind::Channel) + session.subscriptions(Kind::Pattern),
    });
}

fn enter(call: Call<'_>, kind: Kind) -> Answer {
    let Call { session, command, args, context, out } = call;
    check_room(&session.client, args[1..].iter().copied())?;
    for name in &args[1..] {
        session.subscribe(kind, name, context.port);
        confirm(command.name, Some(name), kind, session, out);
    }
    DONE
}

fn subscribe(call: Call<'_>) -> Answer {
    enter(call, Kind::Channel)
}

fn psubscribe(call: Call<'_>) -> Answer {
    enter(call, Kind::Pattern)
}

fn ssubscribe(call: Call<'_>) -> Answer {
    if call.session.is_in_exec() {
        return Err(Error::new("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client"));
    }
    check_shard(call.context, call.session.addressing, &call.args[1..])?;
    enter(call, Kind::Sharded)
}

fn leave(call: Call<'_>, kind: Kind) -> Answer {
    let Call { session, command, args, context, out } = call;
    let all;
    let names: Vec<&[u8]> = match &args[1..] {
        [] => {
            all = session.subscription_names(kind);
            all.iter().map(Vec::as_slice).collect()
        }
        names => names.to_vec(),
    };
    for name in &names {
        session.unsubscribe(kind, name, context.port);
        // No message comes behind the confirmation, or inside the reply of EXEC.
        if !session.is_in_exec() {
            out.append_raw(&session.client.outbox.take());
        }
        confirm(command.name, Some(name), kind, session, out);
    }
    if names.is_empty() {
        confirm(command.name, None, kind, session, out);
    }
    DONE
}

fn unsubscribe(call: Call<'_>) -> Answer {
    leave(call, Kind::Channel)
}

fn punsubscribe(call: Call<'_>) -> Answer {
    leave(call, Kind::Pattern)
}

fn sunsubscribe(call: Call<'_>) -> Answer {
    leave(call, Kind::Sharded)
}

fn list(Call { args, context, out, .. }: Call<'_>, kind: Kind) -> Answer {
    if args.len() > 3 {
        return Err(Error::unknown_subcommand_or_arity("pubsub", args[1]));
    }
    let names = context.port.server.channels.names(kind, args.get(2).copied(), context.port.count_scope());
    out.array(names.len());
    names.iter().for_each(|name| out.bulk(name));
    DONE
}

fn channels(call: Call<'_>) -> Answer {
    list(call, Kind::Channel)
}

fn shardchannels(call: Call<'_>) -> Answer {
    list(call, Kind::Sharded)
}

fn numbers(Call { args, context, out, .. }: Call<'_>, kind: Kind) -> Answer {
    out.array(2 * (args.len() - 2));
    for name in &args[2..] {
        out.bulk(name);
        out.count(context.port.server.channels.subscribers(kind, name, context.port.count_scope()));
    }
    DONE
}

fn numsub(call: Call<'_>) -> Answer {
    numbers(call, Kind::Channel)
}

fn shardnumsub(call: Call<'_>) -> Answer {
    numbers(call, Kind::Sharded)
}

fn numpat(Call { context, out, .. }: Call<'_>) -> Answer {
    out.count(context.port.server.channels.names(Kind::Pattern, None, context.port.count_scope()).len());
    DONE
}

fn help(call: Call<'_>) -> Answer {
    super::help(call)
}
