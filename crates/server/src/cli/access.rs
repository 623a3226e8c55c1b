//! Credential flags of the subcommands, and authenticated connections to the peer and client ports.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use kvorum_cluster::Address;
use kvorum_config::Config;
use kvorum_node::{AdminClient, AdminCredentials, AdminError, FailoverClient, Login, Proof};
use kvorum_resp::client::{Client, ClientError, ClientLimits, ErrorCode};
use kvorum_tls::{Dialer, PeerTls, Stream};
use tokio::net::TcpStream;

use super::discovery::ServerAddress;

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
pub(crate) struct Admin(pub(crate) AdminCredentials);

impl AdminArgs {
    /// `client` has the password for a cluster without a secret.
    pub(crate) fn load(self, client: &ClientAccess) -> Result<Admin> {
        let value =
            |flag: Option<String>, name: &str| flag.or_else(|| std::env::var(name).ok()).unwrap_or_default();
        let config = Config {
            cluster_secret_file: value(self.cluster_secret_file, "KVORUM_CLUSTER_SECRET_FILE"),
            tls_peer_cert_file: value(self.tls_peer_cert_file, "KVORUM_TLS_PEER_CERT_FILE"),
            tls_peer_key_file: value(self.tls_peer_key_file, "KVORUM_TLS_PEER_KEY_FILE"),
            tls_peer_ca_cert_file: value(self.tls_peer_ca_cert_file, "KVORUM_TLS_PEER_CA_CERT_FILE"),
            ..Config::default()
        };
        let user = client.user.clone().map(String::into_bytes);
        let login = client.password.clone().map(|password| Login { user, password: password.into_bytes() });
        let proof = login.map_or(Proof::Anonymous, Proof::Login);
        Ok(Admin(AdminCredentials { tls: config.peer_tls()?, proof }))
    }
}

impl Admin {
    /// For a process that has started the servers, or runs beside them as their user.
    pub(crate) fn as_owner(tls: Option<Arc<PeerTls>>) -> Admin {
        Admin(AdminCredentials { tls, proof: Proof::Server })
    }

    /// For creating a cluster. Empty servers have no data, so their own user needs no password.
    pub(crate) fn or_owner(&self) -> Admin {
        match self.0.proof {
            Proof::Anonymous => Admin::as_owner(self.0.tls.clone()),
            Proof::Server | Proof::Login(_) => self.clone(),
        }
    }

    /// Adds the password of a URL in `--server`, which takes precedence as on the other ports.
    pub(crate) fn for_servers(&self, list: &str) -> Admin {
        let servers = ServerAddress::parse_list(list, super::local::peer_port).unwrap_or_default();
        let login = servers.iter().find_map(ServerAddress::login);
        Admin(AdminCredentials {
            proof: login.map_or_else(|| self.0.proof.clone(), Proof::Login),
            ..self.0.clone()
        })
    }

    pub(crate) async fn connect(&self, peer: &str) -> Result<AdminClient, AdminError> {
        AdminClient::connect(peer, self.0.clone()).await
    }

    /// Connects for a long-running command, which moves to another server when this one fails.
    pub(crate) async fn connect_with_failover(&self, peer: &str) -> Result<FailoverClient, AdminError> {
        let mut client = FailoverClient::connect(peer, self.0.clone()).await?;
        client.discover().await?;
        Ok(client)
    }
}

/// The credentials of a client, with the flags of redis-cli.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Credentials for client and HTTP ports, and for peer ports without a secret")]
pub(crate) struct ClientArgs {
    /// ACL username [default: default]
    #[arg(long, global = true, value_name = "NAME")]
    user: Option<String>,
    /// Password [default: the KVORUM_REQUIREPASS or REDISCLI_AUTH environment variable]
    #[arg(long, global = true, value_name = "PASSWORD")]
    pass: Option<String>,
    /// Connect with TLS
    #[arg(long, global = true)]
    tls: bool,
    /// CA certificate used to verify the servers; implies --tls [default: the system trust store]
    #[arg(long, global = true, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate for mutual TLS (mTLS); implies --tls
    #[arg(long, global = true, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key for the certificate
    #[arg(long, global = true, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

/// Connects to ports for clients. The default has no password and no TLS.
#[derive(Clone, Default)]
pub(crate) struct ClientAccess {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// Without a dialer, the system trust store is then used.
    pub(crate) requires_tls: bool,
    tls: Option<Arc<Dialer>>,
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
        Ok(ClientAccess {
            user: self.user.clone(),
            password,
            requires_tls: has_tls,
            tls: tls.transpose()?.map(Arc::new),
        })
    }
}

impl ClientAccess {
    /// Opens a TCP or TLS stream.
    pub(crate) async fn dial(&self, address: &str) -> io::Result<Stream> {
        let tcp = TcpStream::connect(address).await?;
        if !self.requires_tls {
            return Ok(Stream::plain(tcp));
        }
        let (tls, hint) = match &self.tls {
            Some(tls) => (Arc::clone(tls), ""),
            None => (Arc::new(Dialer::load(None, None).map_err(io::Error::other)?), "; see --cacert"),
        };
        let address: Address = address.parse().map_err(io::Error::other)?;
        let handshake = tls.connect(tcp, address.host()).await;
        handshake
            .map_err(|error| io::Error::new(error.kind(), format!("TLS handshake failed: {error}{hint}")))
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

/// Whether a host always means the machine that uses it.
pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
