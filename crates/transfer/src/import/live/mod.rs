//! Imports from a running Redis, Valkey or Redis Cluster. Each master is one stream, which a thread follows until the cut-over.

mod changes;
mod compare;
mod cutover;
mod fingerprint;
mod psync;
mod scan;
mod source;
mod spool;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::findings::Findings;
use super::progress::{Phase, Progress};
use super::replay::Replay;
use super::{Args, Method, Plan};
use crate::destination::sink::{Delivery, Sink};
use crate::error::{Error, Result, SourceError};
use crate::net::access::Url;
use crate::report::{note, say};
use changes::Changes;
use cutover::Cutover;
use source::Source;
use spool::Spool;

/// The way in which the streams of all masters arrive.
enum Feed {
    Psync(Spool, Vec<psync::Stream>),
    Scan(Vec<Arc<Changes>>),
}

pub(super) fn import(url: &Url, args: &Args) -> Result<()> {
    if args.replace {
        return Err(SourceError::ReplaceNeedsRdb.into());
    }
    let requests = cutover::requests(!args.live.once && !args.dry_run)?;
    let source = Arc::new(Source::discover(&url.address, args.source_credentials.load(url)?)?);
    let plan = Plan::new(args)?;
    source.check_apart_from(&plan.target)?;
    let router = Arc::clone(&plan.router);
    let progress = Progress::start(source.masters(), Phase::Receiving);
    let threads = Arc::new(Threads::default());
    let (feed, name) = open(&source, &plan, &progress, &threads)?;

    progress.enter(Phase::Checking);
    let mut findings = Findings::default();
    for (master, gauge) in progress.gauges.iter().enumerate() {
        match &feed {
            Feed::Psync(_, streams) => streams[master].check(&router, gauge, &mut findings)?,
            Feed::Scan(_) => scan::check(&source, master, &router, gauge, &mut findings)?,
        }
    }
    if !plan.approve(&findings, &name)? {
        return threads.stop();
    }
    if let Feed::Psync(spool, _) = &feed {
        spool.keep()?;
    }
    let claim = plan.inspection.claim(&name, source.masters())?;

    progress.enter(Phase::Copying);
    let follow = || {
        let has_import_mode = claim.enter_import_mode()?;
        for (master, gauge) in progress.gauges.iter().enumerate() {
            let sink = Sink::open(&claim, master, Delivery::ExactlyOnce)?;
            let replay = Replay::new(sink, &router, gauge, args.skip_unsupported);
            match &feed {
                Feed::Psync(_, streams) => streams[master].follow(replay, &threads),
                Feed::Scan(changes) => {
                    scan::follow(&source, master, &changes[master], &claim.target, replay, &threads)
                }
            }
        }
        let changes = if let Feed::Scan(changes) = &feed { &changes[..] } else { &[] };
        let (target, args) = (&claim.target, &args.live);
        Cutover {
            source: &source,
            target,
            router: &router,
            progress: &progress,
            threads: &threads,
            changes,
            args,
        }
        .guide(&requests)?;
        threads.stop()?;
        claim.release(has_import_mode)
    };
    follow().map_err(|error| Error::Unfinished(error.into()))?;
    if let Feed::Psync(spool, _) = feed {
        spool.discard();
    }
    say("The cut-over is done. Start the writers on Kvorum.");
    Ok(())
}

/// Begins to receive the source's writes. Also returns the name by which the target knows this source.
/// The name is stored in the target's markers, so its wording must not change.
fn open(
    source: &Arc<Source>,
    plan: &Plan<'_>,
    progress: &Progress,
    threads: &Arc<Threads>,
) -> Result<(Feed, String)> {
    let (args, unfinished) = (plan.args, plan.inspection.unfinished());
    let scanned = format!("{} by SCAN", source.name());
    let method = match (args.live.method, unfinished) {
        (Method::Auto, Some(name)) if name == scanned => Method::Scan,
        (Method::Auto, Some(_)) => Method::Psync,
        (method, _) => method,
    };
    if method != Method::Scan {
        // A dry run leaves the files of an unfinished import alone.
        let is_aside = args.dry_run && unfinished.is_none();
        let dir = if is_aside { args.live.spool.with_extension("dry-run") } else { args.live.spool.clone() };
        let mut spool = Spool::open(&dir)?;
        let named = |spool: &Spool| format!("{} by PSYNC, spool {}", source.layout(), spool.id());
        plan.inspection.admit(&named(&spool))?;
        if unfinished.is_none() {
            spool.renew(args.flush)?;
        }
        let name = named(&spool);
        match psync::open(source, &spool, progress, threads) {
            Ok(streams) => return Ok((Feed::Psync(spool, streams), name)),
            Err(error) if method == Method::Auto && error.is_permanent_rejection() => {
                note(format_args!("The source rejected replication ({error}); falling back to SCAN."));
            }
            Err(error) => return Err(error),
        }
    }
    plan.inspection.admit(&scanned)?;
    let changes = (0..source.masters())
        .map(|master| Changes::listen(source, master, &progress.gauges[master], threads));
    Ok((Feed::Scan(changes.collect::<Result<_>>()?), scanned))
}

/// The threads that follow the source. The first failure ends the import.
#[derive(Default)]
struct Threads {
    is_stopping: AtomicBool,
    failure: Mutex<Option<Error>>,
    handles: Mutex<Vec<JoinHandle<()>>>,
}

impl Threads {
    fn spawn(self: &Arc<Self>, work: impl FnOnce(&Arc<Threads>) -> Result<()> + Send + 'static) {
        let threads = Arc::clone(self);
        let handle = std::thread::spawn(move || {
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&threads)));
            if let Err(error) = outcome.unwrap_or_else(|_| Err(Error::Panicked))
                && !threads.is_stopping()
            {
                threads.failure.lock().get_or_insert(error);
            }
        });
        self.handles.lock().push(handle);
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Relaxed)
    }

    fn check(&self) -> Result<()> {
        self.failure.lock().take().map_or(Ok(()), Err)
    }

    /// Waits until no thread writes any more.
    fn stop(&self) -> Result<()> {
        self.is_stopping.store(true, Relaxed);
        let handles = std::mem::take(&mut *self.handles.lock());
        handles.into_iter().for_each(|handle| _ = handle.join());
        self.check()
    }
}
