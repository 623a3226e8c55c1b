//! `kvorum proxy` and `kvorum-proxy`: run a proxy in the foreground.
//!
//! On a stop signal, it stops accepting connections, answers the requests that it has received, and exits with 0. A
//! second signal ends it immediately.

mod child;
mod http;

use self::child::Parent;
use crate::{Proxy, ProxyError};
use kvorum_config::{ConfigError, ProxyConfig, ProxyFlags};
use kvorum_connection::limits::memory::process::defer_huge_pages;
use kvorum_daemon::logging::{Log, to_standard_error};
use kvorum_platform::net::PortError;
use kvorum_platform::signals::{StopSignals, ignore_hangup};
use std::io;
use std::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tracing::{info, warn};

/// The arguments of the proxy.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Serve the application that starts this process: listen on a free loopback port, print its address as a line
    /// of JSON, and stop when standard input closes
    #[arg(long)]
    child: bool,
    /// With --child: accept clients on the parent's socket, which the first line of standard input describes
    #[arg(long, requires = "child")]
    shared_listener: bool,
    /// Exit when the parent process, which must have this PID, exits
    #[arg(long, value_name = "PID", hide = true)]
    exit_with_parent: Option<u32>,
    #[command(flatten)]
    flags: ProxyFlags,
}

/// Why the program cannot start. Each text includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting is missing or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The proxy cannot use its files or ports.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// The port of this setting cannot be opened.
    #[error("{0}: {1}")]
    Port(&'static str, PortError),
    /// The operating system has rejected this step.
    #[error("{0}: {1}")]
    System(&'static str, io::Error),
}

/// Runs the proxy until it is told to stop. The log names `version`.
///
/// # Errors
/// When it cannot start.
pub fn run(args: &Args, version: &str) -> Result<(), StartError> {
    defer_huge_pages();
    if let Some(parent) = args.exit_with_parent {
        kvorum_platform::process::terminate_with_parent(parent)
            .map_err(|error| StartError::System("watching the parent process", error))?;
    }
    let listener = if args.child { child::open_listener(args)? } else { None };
    let config = if args.child {
        child::config(&args.flags, listener.as_ref())?
    } else {
        ProxyConfig::load(&variable, &args.flags)?
    };
    Log::start(&config.clients, vec![to_standard_error(&config.clients)]);
    let misspelled = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str().filter(|name| name.starts_with("KVORUM_PROXY_"))?;
        kvorum_config::unknown_variable(name, &value.to_string_lossy())
    });
    for warning in misspelled.chain(config.clients.warnings.iter().cloned()) {
        warn!("{warning}");
    }
    let runtime = runtime(config.clients.threads.into())
        .map_err(|error| StartError::System("starting the async runtime", error))?;
    let outcome = runtime.block_on(serve(args, config, listener, version));
    // Do not wait for a host name look-up that hangs.
    runtime.shutdown_background();
    outcome
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn runtime(threads: usize) -> io::Result<Runtime> {
    if threads <= 1 {
        return Builder::new_current_thread().enable_all().build();
    }
    Builder::new_multi_thread().worker_threads(threads).enable_all().build()
}

async fn serve(
    args: &Args,
    config: ProxyConfig,
    listener: Option<TcpListener>,
    version: &str,
) -> Result<(), StartError> {
    // Certificates reload by themselves, but renewal hooks often send SIGHUP.
    let mut signals = ignore_hangup()
        .and_then(|()| StopSignals::new())
        .map_err(|error| StartError::System("installing signal handlers", error))?;
    let clients = config.clients.clone();
    let proxy = Proxy::start(config, listener)?;
    let open_http = |address| {
        kvorum_daemon::http::open(address, proxy.status())
            .map_err(|error| StartError::Port("http-port", PortError::new(address, error)))
    };
    let _http = clients.http().map(open_http).transpose()?;
    info!(version, pid = std::process::id(), "proxy started");
    if args.child {
        Parent::greet(&clients)?.dismisses(&mut signals, args.shared_listener).await;
    } else {
        signals.received().await;
    }
    info!("stopping");
    let hurried = async {
        if args.child {
            child::termination(&mut signals, args.shared_listener).await;
        } else {
            signals.received().await;
        }
    };
    tokio::select! {
        () = proxy.close() => {}
        () = hurried => warn!("received a signal while stopping; exiting immediately"),
    }
    Ok(())
}
