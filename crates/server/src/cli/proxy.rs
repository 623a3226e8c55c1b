//! `kvorum proxy`: runs an endpoint next to an application, in the foreground.
//!
//! On SIGTERM or SIGINT it stops accepting connections, answers the requests that it has received, and exits
//! with 0. A second signal ends it immediately.

use anyhow::{Context, Result};
use kvorum_config::{ProxyConfig, ProxyFlags};
use kvorum_proxy::{Proxy, ProxyError};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

use super::process::ports;
use super::process::signals::StopSignals;
use super::server::{exit_with_parent, explain, logging};

/// Arguments of `kvorum proxy`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Exit when the parent process, which must have this PID, exits
    #[arg(long, value_name = "PID", hide = true)]
    exit_with_parent: Option<u32>,
    #[command(flatten)]
    flags: ProxyFlags,
}

/// Runs the proxy until it is told to stop.
pub(crate) fn run(args: &Args) -> Result<()> {
    kvorum_frontend::defer_huge_pages();
    if let Some(parent) = args.exit_with_parent {
        exit_with_parent(parent)?;
    }
    let config = load(&args.flags)?;
    logging::start(&config.clients)?;
    let misspelled = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str().filter(|name| name.starts_with("KVORUM_PROXY_"))?;
        kvorum_config::unknown_variable(name, &value.to_string_lossy())
    });
    for warning in misspelled.chain(config.clients.warnings.iter().cloned()) {
        warn!("{warning}");
    }
    let runtime = match config.clients.threads {
        0 | 1 => super::process::runtime()?,
        threads => Builder::new_multi_thread()
            .worker_threads(threads.into())
            .enable_all()
            .build()
            .context("starting the async runtime")?,
    };
    let outcome = runtime.block_on(serve(config));
    // Do not wait for a host name look-up that hangs.
    runtime.shutdown_background();
    outcome
}

/// Reads the configuration from these flags and the environment.
pub(super) fn load(flags: &ProxyFlags) -> Result<ProxyConfig> {
    Ok(ProxyConfig::load(&|name| std::env::var(name).ok(), flags)?)
}

/// Starts a proxy on the current runtime.
pub(super) fn start(config: ProxyConfig) -> Result<Proxy> {
    // If this fails, clients are refused earlier, and the log says so.
    let _ = kvorum_platform::process::raise_open_file_limit();
    Proxy::start(config).map_err(|error| match error {
        ProxyError::Serve(error) => explain(error),
        other => other.into(),
    })
}

async fn serve(config: ProxyConfig) -> Result<()> {
    let mut stop = StopSignals::new()?;
    // Certificates reload by themselves, but renewal hooks often send SIGHUP.
    let _ignored = signal(SignalKind::hangup()).context("installing signal handlers")?;
    let http = config.clients.http();
    let proxy = start(config)?;
    let open_http = |address| -> Result<_> {
        ports::check_free(address)?;
        Ok(kvorum_monitoring::serve_proxy_http(address, proxy.status())?)
    };
    let _http = http.map(open_http).transpose().context("http-port")?;
    info!(version = kvorum::VERSION, pid = std::process::id(), "proxy started");
    stop.received().await;
    info!("stopping");
    tokio::select! {
        () = proxy.close() => {}
        () = stop.received() => warn!("received a second signal; exiting immediately"),
    }
    Ok(())
}
