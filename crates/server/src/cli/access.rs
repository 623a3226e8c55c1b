//! Credential flags of the subcommands, and authenticated connections to the peer and client ports.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use kvorum_cluster::Address;
use kvorum_config::Config;
use kvorum_node::{AdminClient, AdminError};
use kvorum_resp::client::{Client, ClientError, ClientLimits, ErrorCode};
use kvorum_tls::{Dialer, PeerTls, Stream};
use tokio::net::TcpStream;

/// The credentials of an administrator.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Credentials (or KVORUM_<NAME> environment variables)")]
pub(crate) struct AdminArgs {
    /// File containing the cluster secret
    #[arg(long, global = true, value_name = "FILE")]
    cluster_secret_file: Option<String>,
    /// Certificate signed by the peer CA, for mutual TLS (mTLS) instead of a cluster secret
    #[arg(long, global = true, value_name = "FILE")]
    tls_peer_cert_file: Option<String>,
    /// Private key for the certificate
    #[arg(long, global = true, value_name = "FILE")]
    tls_peer_key_file: Option<String>,
    /// Peer CA certificate
    #[arg(long, global = true, value_name = "FILE")]
    tls_peer_ca_cert_file: Option<String>,
}

/// Connects to peer ports.
#[derive(Clone, Debug)]
pub(crate) struct Admin(pub(crate) Option<Arc<PeerTls>>);

impl AdminArgs {
    pub(crate) fn load(self) -> Result<Admin> {
        let value =
            |flag: Option<String>, name: &str| flag.or_else(|| std::env::var(name).ok()).unwrap_or_default();
        let config = Config {
            cluster_secret_file: value(self.cluster_secret_file, "KVORUM_CLUSTER_SECRET_FILE"),
            tls_peer_cert_file: value(self.tls_peer_cert_file, "KVORUM_TLS_PEER_CERT_FILE"),
            tls_peer_key_file: value(self.tls_peer_key_file, "KVORUM_TLS_PEER_KEY_FILE"),
            tls_peer_ca_cert_file: value(self.tls_peer_ca_cert_file, "KVORUM_TLS_PEER_CA_CERT_FILE"),
            ..Config::default()
        };
        Ok(Admin(config.peer_tls()?))
    }
}

impl Admin {
    pub(crate) async fn connect(&self, peer: &str) -> Result<AdminClient, AdminError> {
        AdminClient::connect(peer, self.0.clone()).await
    }
}

/// The credentials of a client, with the flags of redis-cli.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Credentials")]
pub(crate) struct ClientArgs {
    /// ACL username [default: default]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Password [default: the KVORUM_REQUIREPASS or REDISCLI_AUTH environment variable]
    #[arg(long, value_name = "PASSWORD")]
    pass: Option<String>,
    /// Connect with TLS
    #[arg(long)]
    tls: bool,
    /// CA certificate used to verify the servers; implies --tls [default: the system trust store]
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate for mutual TLS (mTLS); implies --tls
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key for the certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

/// Connects to ports for clients. The default has no password and no TLS.
#[derive(Default)]
pub(crate) struct ClientAccess {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    tls: Option<Dialer>,
}

impl ClientArgs {
    pub(crate) fn load(&self) -> Result<ClientAccess> {
        let variables =
            ["KVORUM_REQUIREPASS", "REDISCLI_AUTH"].into_iter().filter_map(|name| std::env::var(name).ok());
        let password = self.pass.clone().into_iter().chain(variables).find(|password| !password.is_empty());
        let has_tls = self.tls || self.cacert.is_some() || self.cert.is_some();
        let tls = has_tls
            .then(|| Dialer::load(self.cacert.as_deref(), self.cert.as_deref().zip(self.key.as_deref())));
        // A user without a password takes any.
        let password = password.or_else(|| self.user.as_ref().map(|_| String::new()));
        Ok(ClientAccess { user: self.user.clone(), password, tls: tls.transpose()? })
    }
}

impl ClientAccess {
    /// Opens a TCP or TLS stream.
    pub(crate) async fn dial(&self, address: &str) -> io::Result<Stream> {
        let tcp = TcpStream::connect(address).await?;
        let Some(tls) = &self.tls else { return Ok(Stream::plain(tcp)) };
        let address: Address = address.parse().map_err(io::Error::other)?;
        let handshake = tls.connect(tcp, address.host()).await;
        handshake.map_err(|error| io::Error::new(error.kind(), format!("TLS handshake failed: {error}")))
    }

    /// Opens an authenticated RESP connection. The caller applies its own timeouts.
    pub(crate) async fn connect(&self, address: &str) -> Result<Client> {
        let mut client = Client::connect(self.dial(address), None, ClientLimits::default()).await?;
        client.authenticate(self.user.as_deref(), self.password.as_deref()).await.context("AUTH failed")?;
        Ok(client)
    }
}

/// Checks that a client port responds. A demand for credentials or TLS counts as a response.
pub(crate) async fn ping(address: &str) -> Result<()> {
    match ClientAccess::default().connect(address).await?.call(&["PING"]).await {
        Ok(reply) if reply.bytes() == b"PONG" => Ok(()),
        Ok(reply) => bail!("unexpected reply to PING: {reply:?}"),
        Err(ClientError::Rejected(reply))
            if matches!(reply.code(), ErrorCode::NoAuth | ErrorCode::NoPerm | ErrorCode::TlsRequired) =>
        {
            Ok(())
        }
        Err(error) => Err(error).context("PING failed"),
    }
}
