//! The server of this machine or container. Its configuration gives `kvorum cluster`, `backup`, `debug bundle`, `top`, `clients` and `healthcheck` their defaults.
//!
//! Contract: the password in its file is sent only when the command names no address.

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ArgMatches;
use clap::parser::ValueSource;
use kvorum_cluster::{Address, Server};
use kvorum_config::{Config, HTTP_PORT_OFFSET, PEER_PORT_OFFSET, Source, TlsMode, reachable};

use super::access::{Admin, is_loopback};
use super::config::USUAL_FILE;

/// Time-out of the question for the servers of the cluster.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The configuration of the server, from `file` or else from the file that this machine has.
pub(super) fn config(file: Option<PathBuf>, flags: Source) -> Result<Config> {
    let file = file.or_else(self::file);
    Ok(Config::read(file.as_deref(), &|name| std::env::var(name).ok(), flags, kvorum::DATA_DIRECTORY)?)
}

/// The configuration file that this machine has.
pub(super) fn file() -> Option<PathBuf> {
    super::config::file_in_environment().or_else(|| File::open(USUAL_FILE).is_ok().then(|| USUAL_FILE.into()))
}

/// The flags that a command lacks to reach the server. What cannot be read is reported, and leaves the command with its own defaults.
pub(super) fn flags(matches: &ArgMatches) -> Vec<String> {
    let mut flags = Vec::new();
    let found = match matches.subcommand() {
        Some(("cluster", matches)) => matches.subcommand().map_or(Ok(()), |(name, matches)| {
            of_admin(matches, matches!(name, "status" | "moves"), &mut flags)
        }),
        Some(("debug" | "standby", matches)) => {
            matches.subcommand().map_or(Ok(()), |(_, matches)| of_admin(matches, true, &mut flags))
        }
        Some(("backup", matches)) => of_admin(matches, true, &mut flags),
        Some(("top", matches)) if is_default(matches, "server") => of_top(matches, &mut flags),
        Some(("clients", matches)) if is_default(matches, "connect") => of_clients(matches, &mut flags),
        _ => Ok(()),
    };
    if let Err(error) = found {
        eprintln!("kvorum: warning: ignoring the local server's configuration: {error:#}");
    }
    flags
}

fn source_of(matches: &ArgMatches, flag: &str) -> Option<ValueSource> {
    matches.ids().find(|id| *id == flag).and_then(|_| matches.value_source(flag))
}

fn is_default(matches: &ArgMatches, flag: &str) -> bool {
    source_of(matches, flag) == Some(ValueSource::DefaultValue)
}

fn is_given(matches: &ArgMatches, flag: &str) -> bool {
    source_of(matches, &flag.replace('-', "_")) == Some(ValueSource::CommandLine)
}

fn of_admin(matches: &ArgMatches, tries_others: bool, flags: &mut Vec<String>) -> Result<()> {
    let config = config(None, Source::default())?;
    if is_default(matches, "server") {
        let others = if tries_others { other_servers(&config, Server::peer_addr) } else { Vec::new() };
        flags.push(server_flag(config.local_peer(), others));
    }
    let credentials = [
        ("cluster-secret-file", &config.cluster_secret_file),
        ("tls-peer-cert-file", &config.tls_peer_cert_file),
        ("tls-peer-key-file", &config.tls_peer_key_file),
        ("tls-peer-ca-cert-file", &config.tls_peer_ca_cert_file),
    ];
    if !credentials.iter().any(|(flag, _)| is_given(matches, flag)) {
        let named = credentials.iter().filter(|(_, file)| !file.is_empty());
        for (flag, file) in named.clone() {
            File::open(file).with_context(|| format!("{flag}: {file}"))?;
        }
        flags.extend(named.map(|(flag, file)| format!("--{flag}={file}")));
    }
    let has_secret = credentials.iter().any(|(_, file)| !file.is_empty());
    if is_default(matches, "server") && !has_secret { add_password(matches, config, flags) } else { Ok(()) }
}

fn of_top(matches: &ArgMatches, flags: &mut Vec<String>) -> Result<()> {
    let config = config(None, Source::default())?;
    let http = config.http().context("http-port is 0")?;
    let others = other_servers(&config, |server| Address::new(&server.host, server.base_port).into());
    flags.push(server_flag(address(&config, http), others));
    of_client(matches, config, flags)
}

/// An address of each other server of the cluster, from the data directory or else from `seeds`.
fn other_servers(config: &Config, address_of: fn(&Server) -> String) -> Vec<String> {
    let own = Address::new(config.peer_host(), config.peer_port()).to_string();
    let has_dir = !config.dir.as_os_str().is_empty();
    match has_dir.then(|| kvorum_node::saved_topology(&config.dir)).flatten() {
        Some(topology) => {
            topology.servers.values().filter(|server| server.peer_addr() != own).map(address_of).collect()
        }
        None => config.seeds().into_iter().filter(|seed| *seed != own).collect(),
    }
}

fn server_flag(local: String, others: Vec<String>) -> String {
    format!("--server={}", [vec![local], others].concat().join(","))
}

/// The peer port of a host that is named without a port. Servers of a cluster usually share their settings.
pub(super) fn peer_port() -> u16 {
    config(None, Source::default()).unwrap_or_default().peer_port()
}

/// Like [`peer_port`], for the HTTP port.
pub(super) fn http_port() -> u16 {
    let config = config(None, Source::default()).unwrap_or_default();
    config.http().map_or(config.base_port + HTTP_PORT_OFFSET, |http| http.port())
}

fn of_clients(matches: &ArgMatches, flags: &mut Vec<String>) -> Result<()> {
    let config = config(None, Source::default())?;
    // In a container whose ports are published on the host, the announced addresses of the others lead to the container itself.
    let is_inside =
        is_loopback(&config.announce_host) && !is_loopback(config.peer_host()) && !is_given(matches, "only");
    match is_inside.then(|| ports_at_peer_hosts(&config).ok()).flatten() {
        Some(ports) => flags.extend(["--only".to_owned(), format!("--connect={}", ports.join(","))]),
        None => flags
            .push(format!("--connect={}", address(&config, SocketAddr::new(config.bind, config.base_port)))),
    }
    of_client(matches, config, flags)
}

/// Adds the credentials of a client.
fn of_client(matches: &ArgMatches, config: Config, flags: &mut Vec<String>) -> Result<()> {
    if config.tls == TlsMode::Required && !["tls", "cacert"].iter().any(|flag| is_given(matches, flag)) {
        flags.push(match config.tls_ca_cert_file.as_str() {
            "" => "--tls".to_owned(),
            authority => format!("--cacert={authority}"),
        });
    }
    add_password(matches, config, flags)
}

fn add_password(matches: &ArgMatches, mut config: Config, flags: &mut Vec<String>) -> Result<()> {
    let is_in_environment = std::env::var_os("REDISCLI_AUTH").is_some_and(|password| !password.is_empty());
    if !is_in_environment && !["user", "pass"].iter().any(|flag| is_given(matches, flag)) {
        config.read_password()?;
        let password = String::from_utf8_lossy(config.requirepass.reveal());
        flags.extend((!password.is_empty()).then(|| format!("--pass={password}")));
    }
    Ok(())
}

/// The address of a port for clients. With TLS it is the announced host, which the certificate names.
fn address(config: &Config, port: SocketAddr) -> String {
    match config.tls {
        TlsMode::Required => Address::new(&config.announce_host, port.port()).to_string(),
        _ => SocketAddr::new(reachable(port.ip()), port.port()).to_string(),
    }
}

/// The client port of each replica, at the host by which the servers reach each other.
fn ports_at_peer_hosts(config: &Config) -> Result<Vec<String>> {
    let runtime = super::process::runtime()?;
    let asking = async {
        anyhow::Ok(Admin::as_owner(config.peer_tls()?).connect(&config.local_peer()).await?.status().await?)
    };
    let status = runtime.block_on(async { tokio::time::timeout(TIMEOUT, asking).await })??;
    let replicas = status.shards.iter().flat_map(|shard| &shard.replicas);
    let ports = replicas.filter_map(|replica| {
        let peer: Address =
            status.servers.iter().find(|server| server.id == replica.server)?.peer.parse().ok()?;
        Some(
            Address::new(peer.host(), peer.port().checked_sub(PEER_PORT_OFFSET)? + replica.shard).to_string(),
        )
    });
    Ok(ports.collect())
}
