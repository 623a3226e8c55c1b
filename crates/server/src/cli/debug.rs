//! `kvorum debug bundle`: writes what a bug report needs into one JSON file, which its sender can read first.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use kvorum_frontend::wall_time;
use kvorum_monitoring::{Console, redact_text};
use serde_json::{Value, json};

use super::access::{Admin, AdminArgs, ClientArgs};
use super::cluster::Overview;
use super::discovery::{Scope, find_peer};
use super::output::print;
use super::process;

/// The subcommands of `kvorum debug`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Collect the status, and each server's settings, recent log and metrics, without keys, values or secrets
    Bundle(BundleArgs),
}

/// Arguments of `kvorum debug bundle`.
#[derive(Debug, clap::Args)]
pub(crate) struct BundleArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    server: String,
    /// File to create, or - for standard output [default: kvorum-debug-TIME.json]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    #[command(flatten)]
    credentials: AdminArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(Command::Bundle(args): Command) -> Result<()> {
    let access = args.client.load()?;
    let admin = args.credentials.load(&access)?.for_servers(&args.server);
    let bundle = process::runtime()?.block_on(async {
        collect(&admin, &find_peer(&args.server, Scope::Cluster, &admin, &access).await?).await
    })?;
    let text = format!("{bundle:#}\n");
    let path = args.to.unwrap_or_else(|| format!("kvorum-debug-{}.json", wall_time().as_secs()).into());
    if path.as_os_str() == "-" {
        return print(&text);
    }
    let path = write(path, &text)?;
    print(&format!(
        "Wrote {}. It has addresses, paths and names of clients; read it before you share it.\n",
        path.display()
    ))
}

/// Creates the file, and returns its path. In the image, the working directory is read-only, so a plain name may
/// end up in the temporary directory.
fn write(mut path: PathBuf, text: &str) -> Result<PathBuf> {
    let mut created = File::create_new(&path);
    let is_plain_name = path.parent() == Some(Path::new(""));
    if is_plain_name && created.as_ref().is_err_and(|error| error.kind() != ErrorKind::AlreadyExists) {
        path = kvorum_backup::temporary_dir().join(path);
        created = File::create_new(&path);
    }
    let written = created.and_then(|mut file| file.write_all(text.as_bytes()));
    written
        .with_context(|| format!("cannot create {} (`--to -` writes to standard output)", path.display()))?;
    Ok(path)
}

async fn collect(admin: &Admin, peer: &str) -> Result<Value> {
    let status = admin.connect(peer).await?.status_with_problems().await?;
    let cluster_id = &status.cluster_id;
    let servers = status.servers.iter().map(|server| async move {
        let mut part = of_server(admin, &server.peer, cluster_id).await.unwrap_or_else(|error| {
            eprintln!("kvorum: warning: the bundle lacks server {}: {error:#}", server.id);
            json!({ "error": redact_text(&format!("{error:#}")) })
        });
        part["id"] = server.id.into();
        part
    });
    let servers = futures::future::join_all(servers).await;
    Ok(json!({
        "created_ms": wall_time().as_millis() as u64,
        "version": kvorum::VERSION,
        "status": redacted(json!(Overview::from(status))),
        "servers": servers,
    }))
}

async fn of_server(admin: &Admin, peer: &str, cluster_id: &str) -> Result<Value> {
    let mut client = admin.connect(peer).await?;
    let diagnostics = Console::fetch_diagnostics(&mut client, cluster_id).await?;
    let mut part = diagnostics.context("its version is older than 0.4")?;
    part["events"] = redacted(json!(client.failover_events().await?));
    Ok(part)
}

/// Descriptions of problems and events can quote errors.
fn redacted(value: Value) -> Value {
    match value {
        Value::String(text) => redact_text(&text).into(),
        Value::Array(items) => items.into_iter().map(redacted).collect(),
        Value::Object(fields) => fields.into_iter().map(|(name, value)| (name, redacted(value))).collect(),
        other => other,
    }
}
