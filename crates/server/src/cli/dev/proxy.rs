//! The proxy of a playground. It runs inside `kvorum dev`, so its clients survive the death of any server.
//!
//! Its log goes to a file. Once it is ready, its warnings also go to standard error.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_config::{ProxyConfig, ProxyFlags};
use kvorum_daemon::logging::{self, Log};
use kvorum_proxy::Proxy;
use tokio::time::{Instant, sleep};
use tracing::Level;
use tracing_subscriber::fmt::writer::MakeWriterExt;

use super::plan::PlannedServer;
use super::tls::TlsFolder;
use super::{POLL, REDIS_PORT, say};

/// The name of the log file in the directory of the playground.
pub(super) const LOG: &str = "proxy.log";

/// How long the proxy may take to find a cluster that is up.
const READY_TIMEOUT: Duration = Duration::from_secs(3);

/// Where the proxy listens.
#[derive(Clone, Copy)]
pub(super) enum ProxyPort {
    Off,
    /// Port 6379, if it is free.
    Usual,
    Given(u16),
}

pub(super) struct DevProxy {
    proxy: Proxy,
    port: u16,
    /// Off at first, because the proxy starts before its servers and warns that it cannot reach them.
    prints_warnings: Arc<AtomicBool>,
}

impl DevProxy {
    pub(super) fn start(port: ProxyPort, servers: &[PlannedServer], dir: &Path) -> Result<Option<DevProxy>> {
        match port {
            ProxyPort::Off => Ok(None),
            ProxyPort::Given(port) => DevProxy::open(port, servers, dir).map(Some).context("--proxy-port"),
            ProxyPort::Usual => {
                let report = |error: &anyhow::Error| {
                    say(format!("kvorum: starting without a proxy (see --proxy-port): {error:#}\n"));
                };
                Ok(DevProxy::open(REDIS_PORT, servers, dir).inspect_err(report).ok())
            }
        }
    }

    fn open(port: u16, servers: &[PlannedServer], dir: &Path) -> Result<DevProxy> {
        let is_taken = servers.iter().flat_map(PlannedServer::ports).any(|taken| taken == port);
        anyhow::ensure!(!is_taken, "port {port} belongs to a server");
        let seeds: Vec<String> =
            servers.iter().map(|server| format!("{}:{}", PlannedServer::HOST, server.base_port)).collect();
        let mut flags = ProxyFlags::default()
            .with("seeds", Some(seeds.join(",")))
            .with("bind", Some(PlannedServer::HOST))
            .with("port", Some(port));
        if let Some(tls) = TlsFolder::of(dir, false) {
            flags = tls.proxy_flags(flags);
        }
        let config = ProxyConfig::load(&|name| std::env::var(name).ok(), &flags)?;
        let path = dir.join(LOG);
        let file = File::options().create(true).append(true).open(&path);
        let file = file.with_context(|| format!("opening {}", path.display()))?;
        let prints_warnings = Arc::new(AtomicBool::new(false));
        let is_on = Arc::clone(&prints_warnings);
        let warnings = std::io::stderr.with_max_level(Level::WARN).with_filter(move |event| {
            // Clients may be served before the proxy is found ready.
            let is_about_clients =
                event.module_path().is_some_and(|path| path.starts_with("kvorum_connection::stats"));
            is_about_clients || is_on.load(Ordering::Relaxed)
        });
        Log::start(&config.clients, vec![logging::to_writer(&config.clients, file.and(warnings), false)]);
        Ok(DevProxy { proxy: Proxy::start(config, None)?, port, prints_warnings })
    }

    /// The flag with which the console of a server offers this proxy.
    pub(super) fn server_flag(&self) -> String {
        format!("--announce-proxy={}:{}", PlannedServer::HOST, self.port)
    }

    /// The port, once the proxy serves clients. Otherwise it prints why it does not.
    pub(super) async fn ready_port(&self) -> Option<u16> {
        let status = self.proxy.status();
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            match status.unready().await.first() {
                None => {
                    self.prints_warnings.store(true, Ordering::Relaxed);
                    return Some(self.port);
                }
                Some(reason) if Instant::now() >= deadline => {
                    say(format!("kvorum: the proxy on port {} is not ready: {reason}\n", self.port));
                    return None;
                }
                Some(_) => sleep(POLL).await,
            }
        }
    }
}
