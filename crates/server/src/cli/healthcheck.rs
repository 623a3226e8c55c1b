//! `kvorum healthcheck`: checks whether the server on this machine works; the exit code is the result.
//!
//! It is for container engines and init systems, which restart servers or wait for them and have no Redis client. It asks the
//! peer port for the server's replicas, and sends `PING` to the client port of each replica. A port that asks for a password or TLS also
//! counts as working. A server that waits to be taken into a cluster is healthy.
//!
//! This command does not check whether the *cluster* serves clients, because restarting this server would not help if it does
//! not. `kvorum cluster status` shows that. With `--ready` it asks `/readyz` instead, which says whether this server serves its shards.
//!
//! With `--proxy` it asks the `/healthz` or `/readyz` of a proxy.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvorum_config::{Config, ProxyConfig, ProxyFlags, Source, TlsMode, reachable};
use kvorum_node::Description;
use kvorum_tls::{Dialer, Stream};
use tokio::net::TcpStream;

use super::access::Admin;
use super::local;

/// Arguments of `kvorum healthcheck`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("http").multiple(true))]
pub(crate) struct Args {
    /// Server configuration file; environment variables override it [default: KVORUM_CONFIG, or
    /// /etc/kvorum/kvorum.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check a `kvorum proxy`, as configured by the KVORUM_PROXY_ variables, through its HTTP port
    #[arg(long, conflicts_with = "config", group = "http")]
    proxy: bool,
    /// The HTTP port [default: as configured]
    #[arg(long, value_name = "PORT", requires = "http")]
    http_port: Option<u16>,
    /// The server's base port, or the proxy's port [default: as configured]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Address that the server listens on [default: as configured]
    #[arg(long, value_name = "ADDRESS")]
    bind: Option<IpAddr>,
    /// Check readiness (/readyz): the server is a cluster member and is serving its shards
    #[arg(long, group = "http")]
    ready: bool,
    /// With --ready, also succeed while the server is a standby
    #[arg(long, requires = "ready")]
    or_standby: bool,
    /// CA certificate used to verify the server when TLS is required [default: tls-ca-cert-file, or the
    /// system trust store]
    #[arg(long, value_name = "FILE", requires = "http")]
    cacert: Option<PathBuf>,
    /// Overall timeout in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    timeout_ms: u64,
}

/// Checks the server. Fails when it is not healthy.
pub(crate) fn run(args: &Args) -> Result<()> {
    let config = if args.proxy {
        let flags = ProxyFlags::default().with("port", args.port).with("bind", args.bind);
        ProxyConfig::client_settings(
            &|name| std::env::var(name).ok(),
            &flags.with("http-port", args.http_port),
        )?
    } else {
        let flags = Source::default().with("base-port", args.port).with("bind", args.bind);
        local::config(args.config.clone(), flags.with("http-port", args.http_port))?
    };
    let runtime = super::process::runtime()?;
    let limit = Duration::from_millis(args.timeout_ms);
    let checking = async {
        match (args.ready, args.proxy) {
            (true, _) if args.or_standby => {
                probe(&config, "/readyz?or-standby", args.cacert.as_deref()).await
            }
            (true, _) => probe(&config, "/readyz", args.cacert.as_deref()).await,
            (false, true) => probe(&config, "/healthz", args.cacert.as_deref()).await,
            (false, false) => check(&config).await,
        }
    };
    let checked = runtime.block_on(async { tokio::time::timeout(limit, checking).await });
    // Do not wait for a host name look-up that hangs.
    runtime.shutdown_background();
    checked.with_context(|| format!("timed out after {limit:?}"))?
}

async fn check(config: &Config) -> Result<()> {
    let server = Admin::as_owner(config.peer_tls()?).connect(&config.local_peer()).await?.describe().await?;
    for port in ports(&server, config.base_port)? {
        ping(reachable(config.bind), port).await.with_context(|| format!("port {port}"))?;
    }
    let awaits_cluster = server.was.is_some() || server.claimed_by.is_some() || !config.seeds.is_empty();
    if server.cluster_id.is_none() && !awaits_cluster && !config.standalone {
        super::output::print(&format!("{}\n", kvorum::NO_CLUSTER_ADVICE))?;
    }
    Ok(())
}

async fn probe(config: &Config, path: &str, authority: Option<&Path>) -> Result<()> {
    let http = config.http().context("this check requires the HTTP port, but http-port is 0")?;
    let address = SocketAddr::new(reachable(http.ip()), http.port());
    let tcp = TcpStream::connect(address).await.with_context(|| format!("connecting to {address}"))?;
    let stream = if config.tls == TlsMode::Required {
        let of_clients =
            Some(Path::new(&config.tls_ca_cert_file)).filter(|file| !file.as_os_str().is_empty());
        // Where clients need a certificate, the server's own is the only one at hand.
        let own = of_clients.map(|_| (Path::new(&config.tls_cert_file), Path::new(&config.tls_key_file)));
        Dialer::load(authority.or(of_clients), own)?
            .connect(tcp, &config.announce_host)
            .await
            .context("TLS")?
    } else {
        Stream::plain(tcp)
    };
    let response = super::http::get(stream, path, None)
        .await
        .with_context(|| format!("reading {path} from {address}"))?;
    ensure!(response.status().is_success(), "not ready: {}", response.body().trim().replace('\n', "; "));
    Ok(())
}

/// The client ports that must answer.
fn ports(server: &Description, base_port: u16) -> Result<Vec<u16>> {
    if server.cluster_id.is_none() {
        return Ok(vec![base_port]);
    }
    for replica in &server.replicas {
        if let Some(why) = &replica.failed {
            bail!("the replica of shard {} stopped: {why}", replica.shard);
        }
    }
    Ok(server.replicas.iter().map(|replica| replica.port(base_port)).collect())
}

async fn ping(host: IpAddr, port: u16) -> Result<()> {
    super::access::ping(&SocketAddr::new(host, port).to_string()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_node::ReplicaStatus;
    use std::net::Ipv4Addr;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    fn description(cluster: bool, failed: Option<&str>) -> Description {
        let replica = |shard| ReplicaStatus {
            level: 1,
            port_offset: None,
            shard,
            replica: 1,
            server: 1,
            role: "follower".to_owned(),
            term: 1,
            last: 1,
            committed: 1,
            applied: 1,
            failed: failed.map(str::to_owned),
        };
        Description {
            read_mode: String::new(),
            peer_port: None,
            loading: [].into(),
            server_hex: String::new(),
            cluster_id: cluster.then(|| "c".to_owned()),
            server_id: 1,
            host: "announced".to_owned(),
            base_port: 17100,
            peer: "inner:7198".to_owned(),
            zone: None,
            build: kvorum_node::Build::own("test"),
            replicas: if cluster { vec![replica(0), replica(2)] } else { Vec::new() },
            was: None,
            claimed_by: None,
            standalone: false,
            restores: false,
            staged_cluster: None,
        }
    }

    #[test]
    fn a_member_answers_for_its_replicas_and_a_new_server_on_its_base_port() {
        assert_eq!(ports(&description(false, None), 7100).unwrap(), [7100]);
        assert_eq!(ports(&description(true, None), 7100).unwrap(), [7100, 7102]);
        let error = ports(&description(true, Some("disk full")), 7100).unwrap_err();
        assert_eq!(error.to_string(), "the replica of shard 0 stopped: disk full");
    }

    /// Answers one PING with `reply`.
    async fn answering(reply: &'static [u8]) -> Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let server = async {
            let (mut stream, _) = listener.accept().await?;
            let mut ping = [0; 14];
            stream.read_exact(&mut ping).await?;
            stream.write_all(reply).await
        };
        let (pinged, served) = tokio::join!(ping(Ipv4Addr::LOCALHOST.into(), port), server);
        served?;
        pinged
    }

    #[tokio::test]
    async fn only_a_pong_or_a_question_for_the_password_is_well() {
        answering(b"+PONG\r\n").await.unwrap();
        answering(b"-NOAUTH Authentication required.\r\n").await.unwrap();
        for reply in [&b"-LOADING wait\r\n"[..], b"-ERR max number of clients reached\r\n", b"+PO"] {
            assert!(answering(reply).await.is_err(), "{}", String::from_utf8_lossy(reply));
        }
    }
}
