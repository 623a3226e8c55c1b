//! Certificates and a secret for the servers of a [`Cluster`], in the folder `tls` of its directory.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use kvorum_tls::{Authority, Dialer, Secrets};
use tokio::net::TcpStream;

use super::{Cluster, Shape};
use crate::client::connection::Connection;

/// The lines of a server's configuration that name the files.
pub const SETTINGS: [&str; 3] = [
    "cluster-secret-file = \"../tls/secret\"",
    "tls-cert-file = \"../tls/server.crt\"",
    "tls-key-file = \"../tls/server.key\"",
];

impl Cluster {
    /// Like [`Cluster::start_program`], with servers that accept clients with and without TLS.
    ///
    /// # Errors
    /// Like [`Cluster::start_program`].
    pub async fn start_with_optional_tls(program: &Path, mut shape: Shape) -> Result<Cluster> {
        shape.settings.extend(SETTINGS.map(str::to_owned));
        shape.settings.push("tls = \"optional\"".to_owned());
        let mut cluster = Cluster::prepare(program, shape)?;
        cluster.make_tls_files()?;
        cluster.bring_up().await?;
        Ok(cluster)
    }

    /// The flag with which a proxy connects to these servers with TLS.
    pub fn upstream_tls_flag(&self) -> String {
        format!("--upstream-cacert={}", self.tls_file("ca.crt").display())
    }

    /// A file of the folder.
    pub fn tls_file(&self, name: &str) -> PathBuf {
        self.dir().join("tls").join(name)
    }

    /// Writes `secret`, the authority `ca.crt`, and its certificate `server`. From now on `kvorum cluster` has the secret.
    ///
    /// # Errors
    /// An error of the file system.
    pub fn make_tls_files(&self) -> Result<Authority> {
        std::fs::create_dir_all(self.dir().join("tls"))?;
        std::fs::write(self.tls_file("secret"), Secrets::generate()?.text())?;
        let authority = Authority::new("test")?;
        std::fs::write(self.tls_file("ca.crt"), authority.certificate())?;
        self.issue(&authority, "server", false)?;
        Ok(authority)
    }

    /// Writes `<name>.crt` and `<name>.key` for the loopback address.
    ///
    /// # Errors
    /// An error of the file system.
    pub fn issue(&self, authority: &Authority, name: &str, is_expired: bool) -> Result<()> {
        let (now, day) = (SystemTime::now(), Duration::from_secs(86_400));
        let issued = authority.issue(&["127.0.0.1"], if is_expired { now - day } else { now + day })?;
        std::fs::write(self.tls_file(&format!("{name}.key")), issued.key)?;
        Ok(std::fs::write(self.tls_file(&format!("{name}.crt")), issued.certificate)?)
    }

    /// Adds lines to the configuration of a server, for its next start.
    ///
    /// # Errors
    /// An error of the file system.
    pub fn configure(&self, number: u16, lines: &[&str]) -> Result<()> {
        let mut file =
            std::fs::File::options().append(true).open(self.server_dir(number).join("kvorum.toml"))?;
        Ok(writeln!(file, "{}", lines.join("\n"))?)
    }

    /// Connects with TLS, as a client that trusts `ca.crt` and may have the certificate with this name.
    ///
    /// # Errors
    /// When the handshake fails. A server refuses a certificate only after it.
    pub async fn connect_tls(&self, addr: &str, certificate: Option<&str>) -> Result<Connection> {
        let files = certificate.map(|name| ["crt", "key"].map(|end| self.tls_file(&format!("{name}.{end}"))));
        let identity = files.as_ref().map(|[certificate, key]| (certificate.as_path(), key.as_path()));
        let dialer = Dialer::load(Some(&self.tls_file("ca.crt")), identity)?;
        let tcp = TcpStream::connect(addr).await.with_context(|| addr.to_owned())?;
        tcp.set_nodelay(true)?;
        Ok(Connection::over(dialer.connect(tcp, "127.0.0.1").await?))
    }
}
