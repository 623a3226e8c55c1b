//! The proxy of a playground. It runs inside `kvorum dev`, so its clients survive the death of any server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_config::ProxyFlags;
use kvorum_frontend::Proxy;
use tokio::time::{Instant, sleep};

use super::plan::PlannedServer;
use super::tls::TlsFolder;
use super::{POLL, REDIS_PORT, say};
use crate::cli::proxy;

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
        Ok(DevProxy { proxy: proxy::start(proxy::load(&flags)?)?, port })
    }

    /// The port, once the proxy serves clients. Otherwise it prints why it does not.
    pub(super) async fn ready_port(&self) -> Option<u16> {
        let status = self.proxy.status();
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            match status.unready().await.first() {
                None => return Some(self.port),
                Some(reason) if Instant::now() >= deadline => {
                    say(format!("kvorum: the proxy on port {} is not ready: {reason}\n", self.port));
                    return None;
                }
                Some(_) => sleep(POLL).await,
            }
        }
    }
}
