//! Takes backups of the cluster under test, restores each on other servers, and compares the result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::client::{Outcome, connection::words};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Client, Cluster, Shape, Value};
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep, timeout};

use super::Violation;

/// Keys that are written before each backup. They never change, so every later backup has them too.
const KEYS_PER_BACKUP: u64 = 16;
/// Each of these pinned databases gets the same keys, with values of its own.
const DATABASES: [u16; 3] = [1, 2, 3];
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const BACKUP_TIMEOUT: Duration = Duration::from_secs(40);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct BackupCheck {
    program: PathBuf,
    written_keys: u64,
    /// Backups that were restored and compared.
    pub(super) restored: u64,
}

impl BackupCheck {
    pub(super) fn new(program: &Path) -> BackupCheck {
        BackupCheck { program: program.to_owned(), written_keys: 0, restored: 0 }
    }

    /// Returns a line for the log. Faults may prevent a backup, but one that succeeds must restore.
    pub(super) async fn run(&mut self, cluster: &Cluster, mut client: Client) -> Result<String> {
        let violation =
            |invariant| move |error: anyhow::Error| Violation { invariant, evidence: format!("{error:#}") };
        for _ in 0..KEYS_PER_BACKUP {
            let key = format!("backup:{}", self.written_keys);
            let written = call(&mut client, &["SET", &key, &key]).await;
            written.map_err(violation("an accepted command never stops a serving group"))?;
            self.written_keys += 1;
        }
        for db in DATABASES {
            let written = call_in(cluster, db, &format!("MSET {}", self.pairs(db).concat().join(" "))).await;
            written.map_err(violation("an accepted command never stops a serving group"))?;
        }
        let began = Instant::now();
        let folder = match take(cluster).await {
            Ok(folder) => folder,
            Err(error) => return Ok(format!("no backup: {error:#}")),
        };
        let taken = Instant::now();
        let compared = self.restore_and_compare(cluster, &folder).await;
        compared.map_err(violation("every backup restores with its own configuration"))?;
        std::fs::remove_dir_all(folder)?;
        self.restored += 1;
        Ok(format!("a backup took {:.1?}, its restore and comparison {:.1?}", taken - began, taken.elapsed()))
    }

    /// The keys and values of a pinned database.
    fn pairs(&self, db: u16) -> Vec<[String; 2]> {
        (0..self.written_keys).map(|n| [format!("backup:{n}"), format!("{db}:{n}")]).collect()
    }

    async fn restore_and_compare(&self, original: &Cluster, folder: &Path) -> Result<()> {
        let manifest = read_manifest(folder)?;
        let servers =
            manifest["placement"].as_object().context("the manifest has no placement")?.len() as u16;
        let shape =
            Shape { servers, memory: original.shape().memory, leader_ports: true, ..Shape::default() };
        let mut restored = Cluster::prepare(&self.program, shape)?;
        let mut restore = restored.kvorum(&["restore", "--from"]);
        restore.arg(folder);
        for number in restored.numbers() {
            restore.arg("--config").arg(restored.server_dir(number).join("kvorum.toml"));
        }
        tokio::task::spawn_blocking(move || succeed(&mut restore)).await??;
        restored.spawn_founders().await?;
        let first_shard =
            manifest["shards"][0]["shard"].as_u64().context("the manifest has no shard")? as u16;
        let mut client = Client::new(restored.numbers().map(|number| restored.addr(number, first_shard)));
        for key in (0..self.written_keys).map(|n| format!("backup:{n}")) {
            let value = call(&mut client, &["GET", &key]).await?;
            ensure!(value == Value::bulk(key.clone()), "{key} is {value}");
        }
        for db in DATABASES {
            let (keys, values): (Vec<_>, Vec<_>) =
                self.pairs(db).into_iter().map(|[key, value]| (key, Value::bulk(value))).unzip();
            let found = call_in(&restored, db, &format!("MGET {}", keys.join(" "))).await?;
            ensure!(found.items() == Some(&values), "database {db} has {found}");
        }
        let expected = outline(&manifest);
        let found = outline(&read_manifest(&take(&restored).await?)?);
        ensure!(found == expected, "the backup has {expected}, but the restored cluster has {found}");
        Ok(())
    }
}

/// Takes a backup through the first server that can. Returns its folder.
async fn take(cluster: &Cluster) -> Result<PathBuf> {
    let attempts = async {
        let mut errors = String::new();
        for number in cluster.running() {
            let command = cluster.kvorum(&["backup", "--server", &cluster.peer_addr(number), "--to"]);
            let mut command = tokio::process::Command::from(command);
            let output = command.arg(cluster.dir().join("backups")).kill_on_drop(true).output().await?;
            let printed = String::from_utf8_lossy(&output.stdout);
            match printed.lines().find_map(|line| line.strip_prefix("Backup ")) {
                Some(folder) => return Ok(PathBuf::from(folder)),
                None => errors += &String::from_utf8_lossy(&output.stderr),
            }
        }
        bail!(errors)
    };
    timeout(BACKUP_TIMEOUT, attempts).await?
}

fn read_manifest(folder: &Path) -> Result<Json> {
    let mut file: Json = serde_json::from_slice(&std::fs::read(folder.join("manifest.json"))?)?;
    Ok(file["backup"].take())
}

/// The parts of a manifest that a restore must preserve.
fn outline(manifest: &Json) -> Json {
    let shards = manifest["shards"].as_array().into_iter().flatten();
    let shards: Vec<_> = shards.map(|shard| [&shard["shard"], &shard["slots"], &shard["keys"]]).collect();
    json!({"shards": shards, "replicas": manifest["replicas"], "settings": manifest["settings"]})
}

/// Repeats an idempotent command until it succeeds.
async fn call(client: &mut Client, command: &[&str]) -> Result<Value> {
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    loop {
        match client.call(command).await {
            Outcome::Ok(reply) if reply.error().is_none() => return Ok(reply),
            outcome if Instant::now() > deadline => bail!("{command:?}: {outcome}"),
            _ => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Repeats an idempotent command in a database, at the endpoints of the running servers in turn, until it succeeds.
pub(super) async fn call_in(cluster: &Cluster, db: u16, line: &str) -> Result<Value> {
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    let requests = [words(&format!("SELECT {db}")), words(line)];
    loop {
        for number in cluster.running() {
            let attempt = async {
                let mut endpoint = cluster.connect_endpoint(number).await?;
                let mut replies = endpoint.pipeline_within(ATTEMPT_TIMEOUT, &requests).await?;
                ensure!(replies.iter().all(|reply| reply.error().is_none()), "{replies:?}");
                replies.pop().context("no reply")
            };
            match attempt.await {
                Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                outcome => return outcome.with_context(|| format!("{line:.40} in database {db}")),
            }
        }
    }
}
