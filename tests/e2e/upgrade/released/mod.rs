//! The program opens the data directories that each release wrote (`tests/released/`), and gives the replies that the release
//! gave. Those of ae6f4dd pass through `kvorum migrate`, which may be killed, and which refuses damaged ones.
//!
//! The topologies in the archives fix the ports: 28100 to 28499, and 22100 to 22499. `PortBlock` leaves them free.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::client::blocking::Plain;
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::cluster::dev::{Playground, kvorum};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::fault::disk::Disk;
use kvorum_testkit::os::binary;
use kvorum_testkit::wait;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::suite::upgrade::rolling_upgrade::{NEWEST_LEVEL, PREVIOUS_LEVEL};

mod old_levels;

pub(crate) use old_levels::cluster_with_one_database;

const CLUSTERS: [&str; 3] = ["standalone-stopped", "standalone-killed", "cluster-killed"];
const ALL: [&str; 3] = ["server-1", "server-2", "server-3"];
const SEGMENT: &str = "wal/segment-0000000000000001.wal";

/// One cluster of an archive, unpacked.
struct Released {
    /// Dropped first, so that no server writes while its directory is removed.
    servers: BTreeMap<u16, Process>,
    root: TempDir,
    /// Database, command and reply.
    expected: Vec<(i64, Vec<String>, Value)>,
}

/// A process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Released {
    fn unpack(archive: &str, cluster: &str) -> Result<Released> {
        let (root, data) = (tempfile::tempdir()?, binary::workspace().join("tests/released"));
        let mut tar = Command::new("tar");
        tar.args(["--no-same-owner", "--strip-components=1", "-xzf"])
            .arg(data.join(format!("{archive}.tar.gz")));
        succeed(tar.arg("-C").arg(root.path()).arg(cluster))?;
        let lines = fs::read_to_string(root.path().join("expected.txt"))
            .or_else(|_| fs::read_to_string(data.join(format!("{archive}.expected.txt"))))?;
        let mut expected = Vec::new();
        for line in lines.lines() {
            let (of, db, command, reply): (String, _, Vec<Value>, _) = serde_json::from_str(line)?;
            let text = |word: Value| word.as_str().map_or_else(|| word.to_string(), str::to_owned);
            expected.extend((of == cluster).then(|| (db, command.into_iter().map(text).collect(), reply)));
        }
        Ok(Released { servers: BTreeMap::new(), root, expected })
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    fn numbers(&self) -> Vec<u16> {
        (1..=4).filter(|number| self.path(&format!("server-{number}")).exists()).collect()
    }

    fn port(&self, number: u16, setting: &str) -> Result<u16> {
        let config = fs::read_to_string(self.path(&format!("server-{number}/kvorum.toml")))?;
        let value = config.lines().find_map(|line| line.strip_prefix(setting)?.strip_prefix(" = "));
        Ok(value.with_context(|| format!("no {setting}"))?.parse()?)
    }

    fn base_port(&self, number: u16) -> Result<u16> {
        self.port(number, "base-port")
    }

    fn endpoint_port(&self) -> Result<u16> {
        Ok(self.base_port(1)? + 100)
    }

    /// A client of the endpoint of a server.
    fn endpoint(&self, number: u16) -> Result<Client> {
        Ok(Client { seeds: vec![self.port(number, "endpoint-port")?], ..self.client()? })
    }

    /// Leaves one server without data, which has an endpoint.
    fn replace_servers(&self) -> Result<()> {
        let ports = format!("base-port = {}\nendpoint-port = {}", self.base_port(1)?, self.endpoint_port()?);
        for number in self.numbers() {
            fs::remove_dir_all(self.path(&format!("server-{number}")))?;
        }
        fs::create_dir(self.path("server-1"))?;
        Ok(fs::write(self.path("server-1/kvorum.toml"), ports + "\nsentinel-port = 0\n")?)
    }

    /// Runs a command that must succeed, and returns its output.
    fn run(&self, arguments: &[&str]) -> Result<String> {
        let (code, said) = kvorum(self.root.path(), arguments)?;
        ensure!(code == 0, "{arguments:?}: {said}");
        Ok(said)
    }

    /// Converts all directories, the last one first.
    fn migrate(&self) -> Result<String> {
        let dirs: Vec<String> =
            self.numbers().iter().rev().map(|number| format!("server-{number}")).collect();
        self.run(&["migrate"].into_iter().chain(dirs.iter().map(String::as_str)).collect::<Vec<_>>())
    }

    /// Runs a command that must fail with `reason` in its message, and must change no file.
    fn refuses(&self, arguments: &[&str], reason: &str) -> Result<()> {
        let before = files(self.root.path())?;
        let (code, said) = kvorum(self.root.path(), arguments)?;
        ensure!(code == 1 && said.contains(reason), "{arguments:?} did not say {reason:?}: {said}");
        ensure!(files(self.root.path())? == before, "{arguments:?} changed files");
        Ok(())
    }

    fn start(&mut self, numbers: &[u16]) -> Result<()> {
        for &number in numbers {
            let log = File::options().create(true).append(true).open(self.path("log"))?;
            let mut server = Command::new(binary::kvorum());
            server.args(["server", "--config"]);
            server.arg(self.path(&format!("server-{number}/kvorum.toml")));
            self.servers.insert(number, Process(server.stdout(log.try_clone()?).stderr(log).spawn()?));
        }
        Ok(())
    }

    fn client(&self) -> Result<Client> {
        let ports = self.numbers().into_iter().map(|number| self.base_port(number));
        Ok(Client { seeds: ports.collect::<Result<_>>()?, port: 0, connections: BTreeMap::new() })
    }

    /// Compares all expected replies, and returns their number.
    fn check(&self) -> Result<usize> {
        self.check_with(self.client()?)
    }

    fn check_with(&self, mut client: Client) -> Result<usize> {
        for (db, command, expected) in &self.expected {
            let reply = client.call(*db, command);
            let reply = reply.with_context(|| fs::read_to_string(self.path("log")).unwrap_or_default())?;
            let mut reply = as_json(if command[0] == "SMEMBERS" { reply.sorted() } else { reply });
            if reply != *expected
                && let ("ACL", Some(Value::Array(flags))) = (command[0].as_str(), reply.get_mut(1))
            {
                // Level 3 shows this default.
                flags.retain(|flag| flag != "sanitize-payload");
            }
            // A shard takes the level a moment after the cluster, so the first reads may still get the recorded reply.
            let is_right = reply == *expected || reply == client.at_served_level(*db, command, expected)?;
            ensure!(is_right, "{command:?} in database {db} gives {reply} instead of {expected}");
        }
        Ok(self.expected.len())
    }

    fn status(&self, ask: u16) -> Result<Value> {
        let peer = format!("127.0.0.1:{}", self.base_port(ask)? + 98);
        Ok(serde_json::from_str(&self.run(&["cluster", "status", "--json", "--server", &peer])?)?)
    }

    /// Waits until each replica votes and has all entries, and returns the ids of the replicas.
    fn whole(&self, ask: u16) -> Result<Vec<u64>> {
        wait::blocking("all replicas have caught up", || {
            let status = self.status(ask)?;
            let shards = status["shards"].as_array().context("no shards")?;
            let replicas = shards.iter().filter_map(|shard| shard["replicas"].as_array()).flatten();
            let is_whole = |replica: &Value| replica["lag"] == 0 && replica["role"] != "learner";
            ensure!(status["to_do"] == json!([]) && replicas.clone().all(is_whole), "{status}");
            let mut ids: Vec<u64> = replicas.filter_map(|replica| replica["id"].as_u64()).collect();
            ids.sort_unstable();
            Ok(ids)
        })
    }
}

/// A client that follows redirects, and waits for a leader.
struct Client {
    seeds: Vec<u16>,
    port: u16,
    /// By port and database.
    connections: BTreeMap<(u16, i64), Plain>,
}

impl Client {
    /// From level 3, OBJECT replies as in Redis 8.6: no integer is shared, and a key counts towards an embedded string.
    fn at_served_level(&mut self, db: i64, command: &[String], recorded: &Value) -> Result<Value> {
        const EMBEDDED_BYTES: u64 = 41;
        if let [name, part, key] = command
            && name == "OBJECT"
        {
            if part == "REFCOUNT" && *recorded == i32::MAX {
                return Ok(1.into());
            }
            if *recorded == "embstr" {
                let bytes = as_json(self.call(db, &["STRLEN", key])?).as_u64().context("no length")?;
                if bytes + key.chars().count() as u64 > EMBEDDED_BYTES {
                    return Ok("raw".into());
                }
            }
        }
        Ok(recorded.clone())
    }

    fn call<A: AsRef<str>>(&mut self, db: i64, command: &[A]) -> Result<Reply> {
        let latin1 = |word: &A| word.as_ref().chars().map(|c| c as u8).collect();
        let command: Vec<Vec<u8>> = command.iter().map(latin1).collect();
        wait::blocking("a leader answers", || {
            self.attempt(db, &command).inspect_err(|_| {
                self.seeds.rotate_left(1);
                self.port = self.seeds[0];
            })
        })
    }

    fn attempt(&mut self, db: i64, command: &[Vec<u8>]) -> Result<Reply> {
        let mut connection = match self.connections.remove(&(self.port, db)) {
            Some(connection) => connection,
            None => {
                let mut connection = Plain::open(("127.0.0.1", self.port))?;
                let selected = connection.call(&["SELECT", &db.to_string()])?;
                ensure!(selected == Reply::Simple("OK".to_owned()), "{selected:?}");
                connection
            }
        };
        let reply = connection.call(command)?;
        self.connections.insert((self.port, db), connection);
        let Reply::Error(error) = &reply else { return Ok(reply) };
        let error = String::from_utf8_lossy(error);
        let (_, port) =
            error.rsplit_once(':').filter(|_| error.starts_with("MOVED")).context(error.to_string())?;
        self.port = port.parse()?;
        self.attempt(db, command)
    }
}

/// A reply as the expected files have it. They show bytes as Latin-1.
fn as_json(reply: Reply) -> Value {
    match reply {
        Reply::Simple(text) => text.into(),
        Reply::Bulk(bytes) => bytes.into_iter().map(char::from).collect::<String>().into(),
        Reply::Int(number) => number.into(),
        Reply::Null | Reply::NullArray => Value::Null,
        Reply::Array(items) => items.into_iter().map(as_json).collect(),
        other => json!({ "unexpected": other.render() }),
    }
}

/// The inode of a file, its length, and the time of its last write.
type Stamp = (u64, u64, i64);

/// Everything below a folder. Folders have no stamp.
fn files(dir: &Path) -> Result<BTreeMap<PathBuf, Option<Stamp>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (path, file) = (entry.path(), entry.metadata()?);
        if file.is_dir() {
            found.extend(files(&path)?);
        }
        found.insert(path, file.is_file().then(|| (file.ino(), file.len(), file.mtime_nsec())));
    }
    Ok(found)
}

#[test]
fn each_release_opens_with_all_its_data() -> Result<()> {
    for (release, replies) in [("ae6f4dd", 820), ("b194e70", 1403), ("0021cce", 1465), ("9df63f1", 1705)] {
        let mut checked = 0;
        for cluster in CLUSTERS {
            let mut released = Released::unpack(release, cluster)?;
            if release == "ae6f4dd" {
                released.migrate()?;
            }
            released.start(&released.numbers())?;
            checked += released.check().with_context(|| format!("{release}, {cluster}"))?;
            assert_eq!(released.status(1)?["level"], PREVIOUS_LEVEL);
        }
        ensure!(checked == replies, "{release}: {checked}");
    }
    Ok(())
}

#[test]
fn the_clusters_of_0_4_open_with_all_their_data() -> Result<()> {
    for (cluster, replies) in
        [("standalone-stopped", 120), ("converted-killed", 179), ("cluster-killed", 121)]
    {
        let mut released = Released::unpack("ffd3d35", cluster)?;
        released.start(&released.numbers())?;
        assert_eq!(released.check_with(released.endpoint(1)?).context(cluster)?, replies);
        // A lock that a snapshot holds is gone, and the undone demotion has no effect.
        let written = released.endpoint(1)?.call(0, &["MSET", "{a}slow", "0", "{b}slow", "0"])?;
        assert_eq!(written, Reply::Simple("OK".to_owned()));
    }
    Ok(())
}

#[test]
fn a_primary_of_0_4_reads_that_its_standby_was_promoted() -> Result<()> {
    let mut released = Released::unpack("ffd3d35", "sites")?;
    released.start(&[1, 2])?;
    assert_eq!(released.check_with(released.endpoint(2)?)?, 61);
    assert_eq!(released.endpoint(2)?.call(0, &["INCR", "promoted"])?, Reply::Int(1));
    let former_primary = ("127.0.0.1", released.port(1, "endpoint-port")?);
    wait::blocking("the former primary rejects writes", || {
        let reply = Plain::open(former_primary)?.call(&["INCR", "promoted"])?;
        ensure!(matches!(&reply, Reply::Error(error) if error.starts_with(b"READONLY")), "{reply:?}");
        Ok(())
    })
}

#[test]
fn the_backups_and_log_archives_of_0_4_are_restored() -> Result<()> {
    for (cluster, source) in [("cluster-killed", "backup"), ("converted-killed", "archive --at latest")] {
        let mut released = Released::unpack("ffd3d35", cluster)?;
        released.replace_servers()?;
        let restore = format!("restore --config server-1/kvorum.toml --from {source}");
        released.run(&Vec::from_iter(restore.split(' ')))?;
        released.start(&[1])?;
        ensure!(released.check_with(released.endpoint(1)?).context(cluster)? > 100);
        assert_eq!(released.status(1)?["level"], NEWEST_LEVEL);
    }
    Ok(())
}

#[test]
fn backups_and_log_archives_are_restored_at_the_newest_level() -> Result<()> {
    let clusters = [
        ("0021cce", "standalone-killed", "backup"),
        ("0021cce", "cluster-killed", "backup"),
        ("0021cce-playground", "playground", "backup"),
        ("9df63f1", "standalone-killed", "backup"),
        ("9df63f1", "cluster-killed", "backup"),
        ("9df63f1", "standalone-killed", "archive --at latest"),
        ("9df63f1", "cluster-killed", "archive --at latest"),
        ("9df63f1-playground", "playground", "backup"),
    ];
    for (archive, cluster, source) in clusters {
        let mut released = Released::unpack(archive, cluster)?;
        released.replace_servers()?;
        let restore = format!("restore --config server-1/kvorum.toml --from {source}");
        released.run(&Vec::from_iter(restore.split(' ')))?;
        released.start(&[1])?;
        ensure!(released.check().context(cluster)? > 0);
        assert_eq!(released.status(1)?["level"], NEWEST_LEVEL);
        let selected = Plain::open(("127.0.0.1", released.endpoint_port()?))?.call(&["SELECT", "1"])?;
        ensure!(!matches!(selected, Reply::Error(_)), "{selected:?}");
    }
    Ok(())
}

#[test]
fn the_databases_of_a_standalone_backup_are_restored_into_shards() -> Result<()> {
    for (archive, source) in [("0021cce", "backup"), ("9df63f1", "archive --at latest")] {
        let mut released = Released::unpack(archive, "standalone-killed")?;
        released.replace_servers()?;
        let restore = format!("restore --config server-1/kvorum.toml --shards 3 --from {source}");
        let restore = Vec::from_iter(restore.split(' '));
        released.run(&restore)?;
        released.start(&[1])?;
        released.expected.retain(|(db, ..)| *db > 0);
        ensure!(released.check_with(released.endpoint(1)?)? > 300);
    }
    Ok(())
}

#[test]
fn a_standalone_cluster_of_0_3_is_converted_and_gets_more_shards() -> Result<()> {
    let mut released = Released::unpack("9df63f1", "standalone-killed")?;
    let config = released.path("server-1/kvorum.toml");
    let port = released.endpoint_port()?;
    fs::write(&config, format!("{}endpoint-port = {port}\n", fs::read_to_string(&config)?))?;
    released.start(&[1])?;
    released.check()?;
    let peer = format!("127.0.0.1:{}", released.base_port(1)? + 98);
    for step in ["upgrade --finish", "convert --yes", "add-shard --count 2"] {
        released.run(&Vec::from_iter(format!("cluster {step} --server {peer}").split(' ')))?;
    }
    ensure!(released.check_with(released.endpoint(1)?)? > 500);
    Ok(())
}

#[test]
fn a_playground_of_0_2_continues_with_its_data_and_is_upgraded() -> Result<()> {
    continue_playground("0021cce-playground", 28)
}

#[test]
fn a_playground_of_0_3_continues_with_its_data_and_is_upgraded() -> Result<()> {
    continue_playground("9df63f1-playground", 40)
}

#[test]
fn a_playground_of_0_4_continues_with_its_data_and_is_upgraded() -> Result<()> {
    continue_playground("ffd3d35-playground", 50)
}

fn continue_playground(archive: &str, replies: usize) -> Result<()> {
    let released = Released::unpack(archive, "playground")?;
    // The second start replays logs that span both levels.
    for start in 1..=2 {
        let playground = Playground::start(released.root.path(), &["--data", "."])?;
        let said = playground.said();
        assert_eq!(said.contains("upgraded the cluster"), start == 1, "{said}");
        assert_eq!(released.status(1)?["level"], NEWEST_LEVEL);
        assert_eq!(released.check()?, replies);
        assert_eq!(released.client()?.call(0, &["INCR", "starts"])?, Reply::Int(start));
        playground.interrupt()?;
        ensure!(!released.path("server-1/history.aside").exists(), "the console history was discarded");
    }
    Ok(())
}

#[test]
fn commands_in_the_log_behave_as_in_ae6f4dd() -> Result<()> {
    let mut released = Released::unpack("ae6f4dd-odd", "odd-commands")?;
    released.migrate()?;
    released.start(&[1])?;
    ensure!(released.check()? > 10_000);
    Ok(())
}

/// Server 1 has left, server 4 has joined, the replicas of server 3 were replaced, and server 2 lacks the last writes.
#[test]
fn every_server_gets_all_data_under_its_old_ids() -> Result<()> {
    let mut released = Released::unpack("ae6f4dd-odd", "changed-servers")?;
    let said = released.migrate()?;
    ensure!(said.contains("The server in server-1 is not a cluster member"), "{said}");
    released.start(&[1, 2, 3, 4])?;
    let replicas = released.whole(2)?;
    ensure!(replicas == [2, 4, 7, 8, 9, 10], "{replicas:?}");
    released.check()?;
    Ok(())
}

#[test]
fn a_majority_continues_without_a_lost_server() -> Result<()> {
    let mut released = Released::unpack("ae6f4dd", "cluster-killed")?;
    released.refuses(&["migrate", "server-1", "server-3"], "server 2 (127.0.0.1:28200) is missing")?;
    released.refuses(
        &["migrate", "server-1", "--lost", "2", "--lost", "3"],
        "do not hold a majority of the meta group",
    )?;
    released
        .refuses(&["migrate", "server-1", "server-3", "--lost", "3"], "--lost 3: the server's directory")?;
    released.refuses(&["migrate", "server-1", "server-3", "--lost", "4"], "no such server")?;
    let said = released.run(&["migrate", "server-1", "server-3", "--lost", "2"])?;
    ensure!(said.contains("Server 2 is marked as down"), "{said}");
    released.refuses(&[&["migrate"], &ALL[..]].concat(), "already converted without server-2")?;
    released.start(&[1, 3])?;
    released.continue_without_the_absent(1)?;
    released.check()?;
    ensure!(released.client()?.call(0, &["INCR", "new"])? == Reply::Int(1));
    Ok(())
}

#[test]
fn a_killed_conversion_is_finished_by_the_same_command() -> Result<()> {
    let mut released = Released::unpack("ae6f4dd", "cluster-killed")?;
    // Each attempt is killed when it has made this file, or as soon afterwards as this test notices.
    let moments = [
        "server-2/migrating/topology.json",
        "server-1/before-migration/identity.json",
        "server-1/before-migration/wal",
        "server-2/before-migration/wal",
    ];
    for file in moments {
        let mut command = Command::new(binary::kvorum());
        command.arg("migrate").args(ALL).current_dir(released.root.path()).stdout(Stdio::null());
        let mut attempt = Process(command.spawn()?);
        // The pauses of `wait` would miss these short phases.
        while !released.path(file).exists() && attempt.0.try_wait()?.is_none() {
            std::thread::yield_now();
        }
    }
    released.migrate()?;
    ensure!(released.migrate()?.contains("need no conversion"));
    released.start(&[1, 2, 3])?;
    released.check()?;
    ensure!(released.whole(1)? == [1, 2, 3, 4, 5, 6]);
    let (code, said) = kvorum(released.root.path(), &["migrate", "server-1"])?;
    ensure!(code == 1 && said.contains("server-1 is in use by a running server"), "{said}");
    Ok(())
}

#[test]
fn the_printed_commands_go_back_and_remove_the_old_files() -> Result<()> {
    let released = Released::unpack("ae6f4dd", "standalone-stopped")?;
    let dir = released.path("server-1");
    let old = |dir: &Path| -> Result<_> {
        Ok((files(&dir.join("wal"))?, files(&dir.join("snapshots"))?, fs::read(dir.join("identity.json"))?))
    };
    let shell = |said: &str, start: &str, dir: &Path| {
        let line = said.lines().find(|line| line.trim().starts_with(start)).context(said.to_owned())?;
        succeed(Command::new("sh").args(["-c", line]).current_dir(dir))
    };
    let before = old(&dir)?;
    let said = released.migrate()?;
    // A start of the old version is refused, but it creates its cache first.
    fs::create_dir_all(dir.join("meta.sled/db"))?;
    shell(&said, "rm before-migration/", &dir)?;
    ensure!(shell(&said, "rm before-migration/", &dir).is_err(), "a second time it must remove nothing");
    ensure!(old(&dir)? == before);
    shell(&released.migrate()?, "rm -r ", released.root.path())?;
    ensure!(!dir.join("before-migration").exists() && released.migrate()?.contains("need no conversion"));
    Ok(())
}

#[test]
fn damaged_files_are_named_and_nothing_is_changed() -> Result<()> {
    enum Damage {
        Flip(u64),
        Cut(u64),
        Remove,
    }
    use Damage::{Cut, Flip, Remove};
    const SNAPSHOT: &str = "snapshots/group-0000000000000001/snapshot-000000000000000e-58a066d5c070b593.kvs";
    let released = Released::unpack("ae6f4dd", "cluster-killed")?;
    let cases = [
        ("identity.json", vec![Cut(0), Cut(500), Flip(0), Remove]),
        ("wal/owner", vec![Cut(39), Flip(3), Remove]),
        ("running.json", vec![Cut(100), Remove]),
        (SEGMENT, vec![Flip(10), Flip(2000), Flip(2_000_000), Cut(0), Cut(1 << 20), Cut(32 << 20), Remove]),
        (SNAPSHOT, vec![Flip(20), Flip(700_000), Flip(1_501_005), Cut(0), Cut(700_000), Cut(1_501_005)]),
    ];
    for (name, damages) in cases {
        let (name, intact) = (format!("server-2/{name}"), released.path("intact"));
        let path = released.path(&name);
        fs::rename(&path, &intact)?;
        for damage in damages {
            succeed(Command::new("cp").arg("--sparse=auto").args([&intact, &path]))?;
            let file = File::options().read(true).write(true).open(&path)?;
            match damage {
                Flip(offset) => {
                    let mut byte = [0];
                    file.read_exact_at(&mut byte, offset)?;
                    file.write_all_at(&[byte[0] ^ 0x10], offset)?;
                }
                Cut(len) => file.set_len(len)?,
                Remove => fs::remove_file(&path)?,
            }
            released.refuses(&[&["migrate"], &ALL[..]].concat(), &format!("{name} is corrupt"))?;
        }
        fs::rename(&intact, &path)?;
    }
    // The identity has no checksum.
    let (first, second) = (released.path("server-1/identity.json"), released.path("server-2/identity.json"));
    fs::write(&first, fs::read_to_string(&first)?.replace("\"server_id\": 1", "\"server_id\": 2"))?;
    fs::write(&second, fs::read_to_string(&second)?.replace("\"server_id\": 2", "\"server_id\": 1"))?;
    released.refuses(&[&["migrate"], &ALL[..]].concat(), "server-2/identity.json is corrupt")
}

#[test]
fn directories_that_do_not_belong_together_are_refused() -> Result<()> {
    let released = Released::unpack("ae6f4dd", "cluster-killed")?;
    let refuses = |more: &Path, reason| {
        released.refuses(&[&["migrate"], &ALL[..], &[&more.display().to_string()]].concat(), reason)
    };
    refuses(&released.path("server-2/../server-1"), "are the same directory")?;
    refuses(&released.path("nowhere"), "nowhere: No such file")?;
    refuses(released.root.path(), "not a data directory")?;
    refuses(
        &Released::unpack("ae6f4dd", "cluster-killed")?.path("server-3"),
        "both directories of server 3",
    )?;
    refuses(&Released::unpack("ae6f4dd", "standalone-killed")?.path("server-1"), "one cluster at a time")?;
    refuses(&Released::unpack("b194e70", "standalone-killed")?.path("server-1"), "was already converted")?;

    let all = [&["migrate"], &ALL[..]].concat();
    fs::create_dir_all(released.path("server-3/before-migration/wal"))?;
    released.refuses(&all, "files of an earlier conversion")?;
    fs::rename(released.path("server-2/wal"), released.path("elsewhere"))?;
    std::os::unix::fs::symlink("../elsewhere", released.path("server-2/wal"))?;
    released.refuses(&all, "server-2/wal: symbolic links")?;
    fs::write(released.path("server-1/wal/head"), "")?;
    released.refuses(&all, "not in the legacy format")
}

#[test]
fn other_commands_name_the_conversion_and_a_playground_continues_after_it() -> Result<()> {
    let released = Released::unpack("ae6f4dd", "standalone-killed")?;
    released.refuses(&["server", "--config", "server-1/kvorum.toml"], "kvorum migrate")?;
    released.refuses(&["cluster", "recover", "--data", "server-1"], "kvorum migrate")?;
    let shape = "servers = 1\nshards = 1\nbase-port = 28100\nsentinel-port = 0\n";
    fs::write(
        released.path("dev.toml"),
        format!("{shape}durability = \"quorum-fsync\"\nmode = \"standalone\"\n"),
    )?;
    let (_, said) = kvorum(released.root.path(), &["dev", "--data", "."])?;
    let Some((_, dirs)) = said.split_once("kvorum migrate ") else { bail!("{said}") };
    released.run(&["migrate", dirs.trim()])?;
    let playground = Playground::start(released.root.path(), &["--data", "."])?;
    released.check()?;
    playground.interrupt().map(drop)
}

#[test]
fn a_server_that_never_had_a_cluster_keeps_its_identity() -> Result<()> {
    let released = Released::unpack("ae6f4dd", "standalone-stopped")?;
    let file = released.path("server-1/identity.json");
    let mut identity: Value = serde_json::from_slice(&fs::read(&file)?)?;
    identity["cluster"] = Value::Null;
    fs::write(&file, identity.to_string())?;
    ensure!(released.migrate()?.starts_with("The server in server-1 is not a cluster member"));
    let hex = identity["server_hex"].as_str().context("no identity")?;
    let new = fs::read_to_string(&file)?;
    ensure!(new.contains(hex) && new.contains("\"cluster\": null"), "{new}");
    Ok(())
}

/// Needs root.
#[test]
fn a_full_disk_is_refused_and_the_new_files_belong_to_the_owner_of_the_old() -> Result<()> {
    const OWNER: u32 = 4711;
    let released = Released::unpack("ae6f4dd", "standalone-stopped")?;
    let dir = released.path("server-1");
    let disk = Disk::mount(&dir, 200 << 20)?;
    succeed(Command::new("chown").args(["-R", &OWNER.to_string()]).arg(&dir))?;
    disk.leave(8 << 20)?;
    released.refuses(&["migrate", "server-1"], "has 8 MiB free, but the conversion needs about 11 MiB")?;
    disk.leave(11 << 20)?;
    released.migrate()?;
    for path in files(&dir)?.keys() {
        ensure!(fs::metadata(path)?.uid() == OWNER, "{}", path.display());
    }
    Ok(())
}
