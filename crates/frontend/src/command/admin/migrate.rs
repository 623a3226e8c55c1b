//! MIGRATE: sends keys to another server by RESTORE, and removes them here.
//!
//! Redis serves nobody meanwhile. Here other clients go on, so a key is removed only if it has not changed since it was read. A key that has
//! changed is sent again. So no write is lost, and after any error a key is here, or there, or in both places.

use crate::backend::node::failure_of;
use crate::backend::vacancy::OnServer;
use crate::command::endpoint::leaders;
use crate::command::handlers::{Handlers, handle};
use bytes::Bytes;
use kvorum_cluster::ExpectedRole;
use kvorum_connection::command::admin::migrate::{keys, keys_option, options};
use kvorum_connection::command::endpoint::pinned_slot;
use kvorum_connection::command::{Answer, Call, DeferredReply, integer, lookup, reply};
use kvorum_connection::port::backend::{Failure, own};
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::route::{self, Decision, Destination};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Command, Error, Sink, Watched, fallback_payload};
use kvorum_node::Shard;
use kvorum_replica::Batch;
use kvorum_resp::Protocol;
use kvorum_resp::client::{Client, ClientLimits, Reply, ReplyHeader};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

pub(in crate::command) static HANDLERS: &[Handlers] =
    &[handle("migrate", migrate).at_endpoint(leaders::database_owner)];

/// How often a key is sent that changes each time.
const ATTEMPTS: usize = 5;

/// Most bytes of the dumps that are held at a time, unless one key has more.
const GROUP_BYTES: usize = 4 << 20;

/// Most keys that are sent before their replies are read.
const GROUP_KEYS: usize = 256;

/// Maximum length of a reply from the target.
const LINE_BYTES: usize = 4096;

const NOT_CONNECTED: Error = Error::new("IOERR error or timeout connecting to the client");

const NOT_WRITTEN: Error = Error::new("IOERR error or timeout writing to target instance");

const NOT_READ: Error = Error::new("IOERR error or timeout reading to target instance");

const CHANGING: Error =
    Error::new("ERR a key changes all the time, and stays here; the target has an earlier value of it");

/// The ends of the errors with which RESTORE rejects a format.
const FORMAT_ERRORS: [&[u8]; 2] = [b"version or checksum are wrong", b"Bad data format"];

/// A parsed command.
struct Migration {
    shard: Shard,
    db: u16,
    host: String,
    port: u16,
    timeout: Duration,
    /// AUTH and SELECT.
    greeting: Vec<Vec<Bytes>>,
    copies: bool,
    replaces: bool,
}

fn migrate(call: Call<'_>) -> Answer {
    let is_pinned = pinned_slot(&call).is_some();
    let Call { session, args, context, .. } = call;
    let (mut copies, mut replaces, mut login) = (false, false, None);
    let owned = |args: &[&[u8]]| args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect::<Vec<_>>();
    for option in options(args) {
        match (args[option.start].to_ascii_lowercase().as_slice(), args.get(option.start + 1..option.end)) {
            (b"copy", _) => copies = true,
            (b"replace", _) => replaces = true,
            (b"auth" | b"auth2", Some(credentials)) => {
                login = Some(owned(&[&[b"AUTH".as_slice()], credentials].concat()))
            }
            _ => return Err(Error::SYNTAX),
        }
    }
    if keys_option(args).is_some() && !args[3].is_empty() {
        return Err(Error::new(
            "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
        ));
    }
    let (timeout_ms, _) = (integer(args[5])?, integer(args[4])?);
    let keys: BTreeSet<Bytes> = owned(&args[keys(args)]).into_iter().collect();
    let replica = context.replica.ok_or_else(|| Error::owned(route::NOT_SERVED.to_owned()))?;
    // A pinned database is reached only over a link, and its keys may have any slots.
    let routed_keys = if is_pinned { &[] } else { &args[self::keys(args)] };
    let removal = [&[b"del".as_slice()], routed_keys].concat();
    match route::decide(
        &replica.view(),
        replica.id(),
        row("del"),
        &removal,
        ExpectedRole::Any,
        session.addressing,
    ) {
        Decision::Run(Destination::Leader) => {}
        Decision::Run(_) => return Err(Error::new(route::READ_ONLY)),
        Decision::Hold => return Err(Error::new(route::CLUSTER_DOWN)),
        Decision::Refused(text) => return Err(Error::owned(text)),
    }
    let migration = Migration {
        shard: context.shard().ok_or(Error::new(route::CLUSTER_DOWN))?,
        db: session.client.db(),
        host: String::from_utf8_lossy(args[1]).into_owned(),
        // Nothing listens on port 0.
        port: integer(args[2]).ok().and_then(|port| u16::try_from(port).ok()).unwrap_or(0),
        timeout: Duration::from_millis(if timeout_ms > 0 { timeout_ms.unsigned_abs() } else { 1000 }),
        greeting: login.into_iter().chain([owned(&[b"SELECT", args[4]])]).collect(),
        copies,
        replaces,
    };
    let outcome = async move {
        // A transaction polls once, and then refuses the command.
        tokio::task::yield_now().await;
        let outcome = migration.run(keys.into_iter().collect()).await;
        reply(move |out| match outcome {
            Ok(true) => out.ok(),
            Ok(false) => out.simple("NOKEY"),
            Err(error) => out.error(error.text()),
        })
    };
    DeferredReply::new(outcome).before_next().answer()
}

fn row(name: &str) -> &'static Command {
    lookup(name.as_bytes()).expect("it is a command on data")
}

/// The replies to commands of this server.
fn local_replies(outcome: Box<BatchOutcome>) -> Result<Vec<Reply>, Error> {
    let mut bytes = Bytes::from(outcome.into_sink().take_counted().0);
    let mut replies = Vec::new();
    while let Some(reply) = Reply::decode_trusted(&mut bytes) {
        if let Reply::Error(error) = reply {
            return Err(Error::owned(error.to_string()));
        }
        replies.push(reply);
    }
    Ok(replies)
}

/// A key as it was read.
struct Dumped {
    watched: Watched,
    /// Its dump and the milliseconds that it has left, 0 for no deadline; `None` when it is absent.
    value: Option<(Bytes, i64)>,
}

impl Migration {
    /// Returns whether any key exists.
    async fn run(&self, mut keys: Vec<Bytes>) -> Result<bool, Error> {
        let (mut target, mut refusal) = (None, None);
        for attempt in 0..ATTEMPTS {
            let (mut waiting, mut changed) = (keys.iter().peekable(), Vec::new());
            while waiting.peek().is_some() {
                let (mut group, mut bytes) = (Vec::new(), 0);
                while let Some(key) = waiting.next_if(|_| bytes < GROUP_BYTES && group.len() < GROUP_KEYS) {
                    let dumped = self.dump(key).await?;
                    bytes += dumped.value.as_ref().map_or(0, |(dump, _)| dump.len());
                    // A key that was sent and is gone now has to go there, too.
                    group.extend((dumped.value.is_some() || attempt > 0).then_some(dumped));
                }
                if group.is_empty() {
                    continue;
                }
                let target = match &mut target {
                    Some(target) => target,
                    none => none.insert(self.connect().await?),
                };
                let mut refusals =
                    self.send(target, &mut group, self.replaces || attempt > 0).await?.into_iter();
                group.retain(|_| {
                    refusals.next().flatten().map(|error| _ = refusal.get_or_insert(error)).is_none()
                });
                if !self.copies {
                    changed.extend(self.remove(group).await?);
                }
            }
            keys = changed;
        }
        refusal.or((!keys.is_empty()).then_some(CHANGING)).map_or(Ok(target.is_some()), Err)
    }

    /// Returns the error of each key that the target has refused. Valkey 9 gets a second payload in its own format.
    async fn send(
        &self,
        target: &mut Client,
        group: &mut [Dumped],
        replaces: bool,
    ) -> Result<Vec<Option<Error>>, Error> {
        let requests: Vec<_> = group.iter().map(|dumped| request(dumped, replaces)).collect();
        let mut refusals = self.call(target, &requests).await?;
        for (dumped, refusal) in group.iter_mut().zip(&mut refusals) {
            let (Some((payload, _)), Some(error)) = (&mut dumped.value, &refusal) else { continue };
            if !FORMAT_ERRORS.iter().any(|text| error.text().ends_with(text)) {
                continue;
            }
            let refused = payload.clone();
            let conversion = tokio::task::spawn_blocking(move || fallback_payload(&refused, rand::random()));
            if let Ok(Some(fallback)) = conversion.await {
                *payload = fallback.into();
                *refusal = self.call(target, &[request(dumped, replaces)]).await?.pop().flatten();
            }
        }
        Ok(refusals)
    }

    async fn dump(&self, key: &[u8]) -> Result<Dumped, Error> {
        let (mut batch, mut out) = (Batch::new(), Box::new(BatchOutcome::new(Protocol::Resp2)));
        for name in ["watch", "dump", "pttl"] {
            batch.push(row(name), self.db, &[name.as_bytes(), key]);
        }
        let leaderless = || Error::new(route::CLUSTER_DOWN);
        self.shard.read(&batch, &mut *out).await.map_err(|_| leaderless())?;
        let watched = out.take_watched().pop();
        let value = match &local_replies(out)?[..] {
            [_, Reply::String(dump), Reply::Integer(-1)] => Some((dump.clone(), 0)),
            [_, Reply::String(dump), Reply::Integer(left @ 0..)] => Some((dump.clone(), (*left).max(1))),
            [_, _, _] => None,
            _ => return Err(leaderless()),
        };
        Ok(Dumped { watched: watched.ok_or_else(leaderless)?, value })
    }

    /// Removes the keys that have not changed, and returns the others.
    async fn remove(&self, mut group: Vec<Dumped>) -> Result<Vec<Bytes>, Error> {
        group.retain(|dumped| dumped.value.is_some());
        if group.is_empty() {
            return Ok(Vec::new());
        }
        let mut batch = Batch::new();
        for Dumped { watched, .. } in &group {
            let mut transaction = Transaction::default();
            transaction.watch(watched);
            transaction.push(row("del"), self.db, &[b"del", &watched.key]);
            let (command, args) = transaction.command();
            batch.push(command, self.db, &args);
        }
        let outcome = self.shard.submit(batch, Box::new(BatchOutcome::new(Protocol::Resp2))).await;
        let replies = local_replies(outcome.map(own).map_err(|error| match failure_of(error) {
            Failure::NotRun | Failure::CrossSlot(_) => Error::new(route::CLUSTER_DOWN),
            Failure::Refused(text) => Error::owned(text.into_owned()),
            // The target has the keys, so no error of this step is definite.
            Failure::NotLeader(_) | Failure::Paused { .. } | Failure::Unknown => Error::new(route::UNKNOWN),
        })?)?;
        let changed = group.into_iter().zip(replies).filter(|(_, reply)| *reply == Reply::Null);
        Ok(changed.map(|(dumped, _)| dumped.watched.key.into()).collect())
    }

    async fn connect(&self) -> Result<Client, Error> {
        let dial = TcpStream::connect((self.host.as_str(), self.port));
        let limits =
            ClientLimits { reply_bytes: LINE_BYTES, line_bytes: LINE_BYTES, io_timeout: Some(self.timeout) };
        let mut target =
            Client::connect(dial, Some(self.timeout), limits).await.map_err(|_| NOT_CONNECTED)?;
        self.call(&mut target, &self.greeting).await?.into_iter().flatten().next().map_or(Ok(target), Err)
    }

    /// Sends commands whose replies are one line each. Returns the error of each that the target has refused.
    async fn call(&self, target: &mut Client, requests: &[Vec<Bytes>]) -> Result<Vec<Option<Error>>, Error> {
        for request in requests {
            target.queue(request);
        }
        target.flush().await.map_err(|_| NOT_WRITTEN)?;
        let mut refusals = Vec::new();
        for _ in requests {
            refusals.push(match timeout(self.timeout, target.read_header()).await {
                Ok(Ok(ReplyHeader::Simple | ReplyHeader::Integer(_))) => None,
                Ok(Ok(ReplyHeader::Error(error))) => {
                    Some(Error::quoting("ERR Target instance replied with error: ", error.as_bytes(), ""))
                }
                _ => return Err(NOT_READ),
            });
        }
        Ok(refusals)
    }
}

fn request(Dumped { watched, value }: &Dumped, replaces: bool) -> Vec<Bytes> {
    let key = Bytes::copy_from_slice(&watched.key);
    let Some((dump, left_ms)) = value else { return vec!["DEL".into(), key] };
    ["RESTORE".into(), key, left_ms.to_string().into(), dump.clone()]
        .into_iter()
        .chain(replaces.then(|| "REPLACE".into()))
        .collect()
}
