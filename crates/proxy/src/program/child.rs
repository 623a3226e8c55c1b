//! `--child`: a proxy that an application starts for itself.
//!
//! It opens no fixed port, because several applications share a machine. Its standard input ties it to the parent: the
//! system closes that pipe however the parent ends.

use super::{Args, StartError, variable};
use kvorum_config::{Config, ProxyConfig, ProxyFlags};
use kvorum_connection::port::BACKLOG;
use kvorum_platform::net::{self, PortError};
use kvorum_platform::signals::{StopSignal, StopSignals};
use std::io::{self, BufRead, Read, Write};
use std::net::{SocketAddr, TcpListener};
use tokio::sync::oneshot;

/// The description of a socket on Windows takes about a third of this.
const MAX_LINE_BYTES: u64 = 4096;

/// The parent's listener, or one on a free port. `None` if a port is configured.
pub(super) fn open_listener(args: &Args) -> Result<Option<TcpListener>, StartError> {
    if args.shared_listener {
        return take_listener().map(Some).map_err(|error| StartError::System("shared-listener", error));
    }
    if args.flags.has("port", &variable) {
        return Ok(None);
    }
    // The default port stays closed, so it must not count as a conflict with the other ports.
    let without_others = args.flags.clone().with("http-port", Some(0)).with("sentinel-port", Some(0));
    let address = SocketAddr::new(ProxyConfig::client_settings(&variable, &without_others)?.bind, 0);
    let opened = net::listen(address, BACKLOG);
    opened.map(Some).map_err(|error| StartError::Port("bind", PortError::new(address, error)))
}

fn take_listener() -> io::Result<TcpListener> {
    let mut line = String::new();
    io::stdin().lock().take(MAX_LINE_BYTES).read_line(&mut line)?;
    // .NET Framework may begin the input with a byte order mark.
    net::take_listener(line.trim_start_matches('\u{feff}').trim_end(), BACKLOG)
}

/// The configuration, with the address of `listener`. There is no HTTP port unless one is set.
pub(super) fn config(flags: &ProxyFlags, listener: Option<&TcpListener>) -> Result<ProxyConfig, StartError> {
    let mut flags = flags.clone();
    if let Some(listener) = listener {
        let address = listener.local_addr().map_err(|error| StartError::System("port", error))?;
        flags = flags.with("bind", Some(address.ip())).with("port", Some(address.port()));
    }
    if !flags.has("http-port", &variable) {
        flags = flags.with("http-port", Some(0));
    }
    Ok(ProxyConfig { is_child: true, ..ProxyConfig::load(&variable, &flags)? })
}

/// The application, as this process sees it.
pub(super) struct Parent {
    /// Resolves at the end of standard input.
    is_gone: oneshot::Receiver<()>,
}

impl Parent {
    /// Tells the parent where the proxy listens, and begins to watch it.
    pub(super) fn greet(clients: &Config) -> Result<Parent, StartError> {
        let address = match clients.endpoint_port {
            0 => clients.unixsocket.clone(),
            port => SocketAddr::new(clients.bind, port).to_string(),
        };
        let line = serde_json::json!({ "address": address, "pid": std::process::id() });
        writeln!(io::stdout(), "{line}")
            .map_err(|error| StartError::System("printing the address", error))?;
        let (gone, is_gone) = oneshot::channel();
        let watch = move || {
            // After an error, the parent could not be watched any longer.
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            let _ = gone.send(());
        };
        let thread = std::thread::Builder::new().name("kvorum-stdin".to_owned());
        thread.spawn(watch).map_err(|error| StartError::System("watching standard input", error))?;
        Ok(Parent { is_gone })
    }

    /// Waits until the proxy has to stop.
    pub(super) async fn dismisses(self, signals: &mut StopSignals, is_supervised: bool) {
        tokio::select! {
            _ = self.is_gone => {}
            () = termination(signals, is_supervised) => {}
        }
    }
}

/// Waits for a signal that counts. A signal to the process group reaches the application too, which still needs the proxy
/// to finish its requests. So Ctrl-C does not count, and no signal does if the parent would only start another proxy.
pub(super) async fn termination(signals: &mut StopSignals, is_supervised: bool) {
    while signals.received().await == StopSignal::Interrupt || is_supervised {}
}
