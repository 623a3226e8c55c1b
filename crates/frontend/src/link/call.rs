//! Runs one server command for the client of an endpoint, as if it were connected to the leader's data port.

use super::batch::{Job, Stop};
use super::validate::{BAD_DATABASE, request_limit, unpack};
use crate::command::role::session_of;
use kvorum_connection::command::session::Action;
use kvorum_connection::command::{DeferredReply, Next, Reply, lookup};
use kvorum_connection::executor::{BatchCaller, BatchTimes, CommandRuns};
use kvorum_connection::port::in_flight::Cancellation;
use kvorum_connection::stats::clock;
use kvorum_endpoint::Outcome;
use kvorum_keyspace::{Command, Error, Flags, Sink};
use kvorum_replica::ReplySink;
use std::future::poll_fn;

const NOT_CALLABLE: Error = Error::new("ERR Protocol error: this command cannot be called over a link");

/// Only commands that concern the replica are callable. Others could log in, or leave state behind for a
/// client that does not exist here.
fn is_callable(command: &Command) -> bool {
    command.flags.has(Flags::CALLABLE)
        || lookup(command.container().as_bytes()).is_some_and(|top| top.flags.has(Flags::CALLABLE))
}

pub(super) async fn run(job: &Job<'_>) -> Result<Outcome, Stop> {
    let port = job.link.port();
    let mut rest = &job.request.packed[..];
    let args = unpack(&mut rest, request_limit(port)).map_err(Stop::Refused)?;
    let db = match job.request.databases[..] {
        [db] if db >= job.link.databases() => return Err(Stop::Refused(BAD_DATABASE)),
        [db] if rest.is_empty() => db,
        _ => return Err(Stop::Refused(NOT_CALLABLE)),
    };
    let (origin, mut session, command) = loop {
        let origin = job.origin().await?;
        let client = origin.client();
        let login = client.login();
        let mut session = session_of(client, port);
        session.authenticated = true;
        session.client.set_login(login);
        session.client.select(db);
        let command = match session.on_request(&args, port) {
            Action::Serve { command, .. } if is_callable(command) => command,
            Action::Refuse { error, .. } => return Err(Stop::Refused(error)),
            _ => return Err(Stop::Refused(NOT_CALLABLE)),
        };
        match port.pause.holds(Some(command)) {
            Some(until) => job.pause(until).await?,
            None => break (origin, session, command),
        }
    };
    let is_leader = || job.link.shard.serves();
    if job.session.strong_count() == 0 || !is_leader() {
        return Err(Stop::NotRun);
    }
    let mut since = clock::now();
    let mut out = job.sink(&origin);
    let backend = job.link.open.backend();
    match session.serve(command, &args, job.link.open.context(backend.as_deref()), &mut out) {
        Next::Continue => {}
        Next::Later(later) => {
            let is_busy = later.is_busy;
            let only_waits = later.can_be_unblocked();
            let reply = deferred_reply(job, later).await;
            // WAIT ends early when the leadership does. The next leader has the true answer.
            if only_waits && !is_leader() {
                return Err(Stop::NotRun);
            }
            reply(&mut out);
            if !is_busy {
                since = clock::now();
            }
        }
        Next::Close | Next::Run(_) => out.error(NOT_CALLABLE.text()),
    }
    let elapsed = clock::since(since);
    if out.slow_after().is_some_and(|after| elapsed >= after) {
        out.slow(command, &args, elapsed);
    }
    Ok(origin.finish(&CommandRuns::of(command), &mut out, BatchTimes { arrived: since, started: since }))
}

async fn deferred_reply(job: &Job<'_>, mut later: Box<DeferredReply>) -> Reply {
    tokio::select! {
        biased;
        reply = poll_fn(|cx| later.poll(cx)) => return reply,
        () = job.cancelled(Cancellation::StopBlocking) => {}
    }
    later.unblock(false);
    poll_fn(|cx| later.poll(cx)).await
}
