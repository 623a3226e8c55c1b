//! `kvorum server`: runs one server in the foreground until it is told to stop.
//!
//! It reads the configuration, locks the data directory, and starts the node and the client listeners. On SIGTERM
//! or SIGINT it transfers its leaderships, redirects its clients for a moment, stops and exits with 0.
//! On SIGHUP it reads the configuration again.
//! If it cannot start, it prints one line on standard error and exits with 1. A server that no longer trusts its data directory starts again by itself, in the same process.

mod logging;
mod reload;
mod systemd;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use kvorum_cluster::OLDEST_SERVED_LEVEL;
use kvorum_config::Config;
use kvorum_daemon::logging::Log;
use kvorum_frontend::{Control, Frontend, LiveSettings, ServerStatus};
use kvorum_node::{Failure, Node};
use kvorum_platform::signals::StopSignals;
use kvorum_platform::{PORTABLE_VARIABLE, process};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::{info, warn};

use self::reload::Reloads;
use super::config::Sources;
use super::process::lock::DirLock;
use super::process::ports;

/// How long a server that stops may take to finish with its clients, to transfer its leaderships and to close its log.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Variables that replace the kernel's boot id, shift the wall clock, fake the feature level, and ignore the
/// cgroup's limit and other features of Linux.
const TEST_VARIABLES: [&str; 4] =
    ["KVORUM_BOOT_ID", "KVORUM_CLOCK_OFFSET_MS", "KVORUM_FEATURE_LEVEL", PORTABLE_VARIABLE];

/// Arguments of `kvorum server`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Exit when the parent process, which must have this PID, exits
    #[arg(long, value_name = "PID", hide = true)]
    exit_with_parent: Option<u32>,
    #[command(flatten)]
    sources: Sources,
}

/// Runs the server until it is told to stop.
pub(crate) fn run(args: Args) -> Result<()> {
    kvorum_frontend::defer_huge_pages();
    kvorum_platform::memory::limit_system_arenas();
    if let Some(parent) = args.exit_with_parent {
        process::terminate_with_parent(parent).context("watching the parent process")?;
    }
    let config = args.sources.load()?;
    let log = logging::start(&config);
    config.warnings.iter().for_each(|warning| warn!("{warning}"));
    for variable in TEST_VARIABLES.into_iter().filter(|name| std::env::var_os(name).is_some()) {
        warn!(
            variable,
            "this variable is for testing only and can cause data loss, early key expiration or missing features; unset it"
        );
    }
    match run_once(config, args.sources, log)? {
        Ended::Stopped => Ok(()),
        Ended::ToStartAgain => start_again(),
    }
}

/// How a server ended without a failure.
enum Ended {
    Stopped,
    ToStartAgain,
}

/// Replaces this process by a new run of the program with the same arguments. The process id stays the same, so a service manager or a parent
/// process does not notice. The kernel closes files and ports and releases locks.
fn start_again() -> Result<()> {
    let program = process::executable().context("locating the kvorum binary")?;
    info!("starting again");
    let mut args = super::process::ARGUMENTS.iter().cloned();
    let error = std::process::Command::new(&program).arg0(args.next().unwrap_or_default()).args(args).exec();
    Err(error).with_context(|| format!("restarting {}", program.display()))
}

fn run_once(config: Config, sources: Sources, log: Log) -> Result<Ended> {
    let settings = LiveSettings::new(config.clone(), sources.file())?;
    for warning in settings.user_warnings() {
        warn!("{warning}");
    }
    super::migrate::refuse_old_directory(&config.dir)?;
    overwrite_in_place(&config.dir);
    let _lock = DirLock::take(&config.dir, "server")?;
    ports::check_free(config.peer())?;
    if let Some(http) = config.http() {
        ports::check_free(http)?;
    }
    if let (Some(sentinel), Some(_)) = (config.sentinel(), config.sentinel_port.0) {
        ports::check_free(sentinel)?;
    }
    // If this fails, clients are refused earlier, and the log says so.
    let _ = process::raise_open_file_limit();
    // This thread only waits for signals. The node has its own threads.
    let runtime = super::process::runtime()?;
    runtime.spawn(log.follow(settings.log_level()));
    runtime.block_on(serve(config, sources, settings))
}

async fn serve(config: Config, sources: Sources, settings: LiveSettings) -> Result<Ended> {
    let mut stop = StopSignals::new().context("installing signal handlers")?;
    let reloads = Reloads::new(sources)?;
    let mut of_node = kvorum::node_config(&config);
    of_node.peer_tls = config.peer_tls()?;
    // For tests, which have no earlier version at hand.
    if let Some(level) =
        std::env::var("KVORUM_FEATURE_LEVEL").ok().and_then(|level| level.parse::<u16>().ok())
    {
        of_node.build.level = level.clamp(OLDEST_SERVED_LEVEL, of_node.build.level);
    }
    let node = Node::start(of_node).await?;
    info!(
        version = kvorum::VERSION,
        pid = std::process::id(),
        host = config.announce_host,
        base_port = config.base_port,
        dir = %config.dir.display(),
        read_mode = node.config().read_mode.name(),
        "server started"
    );
    let (finish, finished) = oneshot::channel::<()>();
    let control = Control::default();
    let finished = async move {
        let _ = finished.await;
    };
    let (listening, listens) = oneshot::channel();
    let frontend = Frontend::new(&node, &settings, control.clone());
    let status = frontend.status();
    let clients = node.runtime().spawn(kvorum::serve(node.clone(), frontend, listening, finished));
    let reloading = tokio::spawn(async move {
        if listens.await.is_ok() {
            systemd::ready();
            reloads.run(settings).await;
        }
    });
    tokio::pin!(clients);
    let (failure, mut ended) = loop {
        let mut asked = false;
        let failure = tokio::select! {
            _ = stop.received() => None,
            () = control.asked() => {
                asked = true;
                None
            }
            why = node.failure() => Some(why.into()),
            ended = &mut clients => Some(match ended {
                Ok(Ok(())) => anyhow!("the client listeners closed unexpectedly"),
                Ok(Err(e)) => e.into(),
                Err(e) => e.into(),
            }),
        };
        info!("stopping");
        if failure.is_some() {
            // The client ports may have ended, and a future that has ended must not be polled again.
            break (failure, true);
        }
        // SHUTDOWN is an operator's decision, whereas a signal may come from an orchestrator that knows no quorum.
        let limit = Duration::from_secs(if asked { 0 } else { status.settings().shutdown_quorum_wait.get() });
        tokio::select! {
            biased;
            () = node.await_safe_exit(limit) => {}
            _ = stop.received() => {}
            why = node.failure() => break (Some(why.into()), true),
        }
        tokio::select! {
            () = drain(&node, &status) => if control.commit(asked) { break (None, false) },
            _ = &mut clients => break (None, true),
            () = control.withdrawn(), if asked => {}
            _ = stop.received() => {
                warn!("received a second signal; exiting immediately");
                return Ok(Ended::Stopped);
            }
        }
        node.cancel_drain();
        info!("shutdown cancelled by SHUTDOWN ABORT");
    };
    control.commit(false);
    reloading.abort();
    let starts_again = failure
        .as_ref()
        .is_some_and(|failure| matches!(failure.downcast_ref(), Some(Failure::StartAgain(_))));
    if !starts_again {
        systemd::stopping();
    }
    let stopped = async {
        drop(finish);
        if !std::mem::replace(&mut ended, true)
            && let Err(e) = clients.as_mut().await
        {
            warn!(error = %e, "the client listeners did not shut down cleanly");
        }
        node.shutdown().await;
    };
    let mut asked_twice = false;
    tokio::select! {
        done = timeout(STOP_TIMEOUT, stopped) => {
            if done.is_err() {
                warn!(after_s = STOP_TIMEOUT.as_secs(), "graceful shutdown timed out; the next start will recover from the log");
            }
        }
        // A second signal stops the server at once. This loses no acknowledged write.
        _ = stop.received() => {
            warn!("received a second signal; exiting immediately");
            asked_twice = true;
        }
    }
    match failure {
        None => Ok(Ended::Stopped),
        Some(_) if starts_again && !asked_twice => Ok(Ended::ToStartAgain),
        Some(failure) => Err(failure),
    }
}

/// Transfers the leaderships while the ports are open, so that clients are redirected instead of disconnected.
async fn drain(node: &Node, status: &ServerStatus) {
    let period = Duration::from_millis(status.settings().shutdown_drain_ms.get());
    node.drain(period, &|| status.has_clients_to_drain()).await;
}

/// On btrfs, turns copy-on-write off for the files that are created in a data directory from now on. With it, a full disk refuses writes even
/// into blocks that are allocated.
fn overwrite_in_place(dir: &Path) {
    let _ = std::fs::create_dir_all(dir);
    for dir in [dir.to_owned(), dir.join("wal")].iter().filter(|dir| dir.exists()) {
        if let Err(error) = kvorum_platform::fs::disable_copy_on_write(dir) {
            warn!(%error, dir = %dir.display(), "cannot disable copy-on-write; the server will stop if the disk fills up");
        }
    }
}
