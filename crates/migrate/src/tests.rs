//! Conversions of the directories that ae6f4dd wrote (`tests/released/`), without servers. The lane `released` starts servers
//! on the result, and has the refusals.

use crate::convert::migrate_with;
use crate::directory::{Directory, Stage};
use crate::{MigrateError, OLD_FILES, Outcome, Report, migrate};
use kvorum_cluster::ServerId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const NONE_LOST: &BTreeSet<ServerId> = &BTreeSet::new();

/// Unpacks one cluster of an archive.
fn unpack(archive: &str, cluster: &str) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/released/{archive}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.env("PATH", "/usr/bin:/bin");
    tar.args(["--no-same-owner", "--strip-components=1", "-xzf"]).arg(archive).arg("-C").arg(root.path());
    assert!(tar.arg(cluster).status().unwrap().success());
    root
}

/// A copy of all files, by hard links.
fn copy(root: &TempDir) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    link_files(root.path(), copy.path());
    copy
}

fn link_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for name in names(from) {
        let source = from.join(&name);
        if source.is_dir() {
            link_files(&source, &to.join(name));
        } else {
            fs::hard_link(source, to.join(name)).unwrap();
        }
    }
}

fn dirs(root: &TempDir, servers: &[u64]) -> Vec<PathBuf> {
    servers.iter().map(|server| root.path().join(format!("server-{server}"))).collect()
}

fn names(dir: &Path) -> BTreeSet<String> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn stages(dirs: &[PathBuf]) -> BTreeSet<Stage> {
    dirs.iter().map(|dir| Directory::examine(dir).unwrap().stage).collect()
}

/// The length and the checksum of the content of each group's snapshot: the last 12 bytes of its file.
fn states(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let state = |group: String| {
        let folder = dir.join("snapshots").join(&group);
        let [name] = &Vec::from_iter(names(&folder))[..] else { panic!("{:?}", names(&folder)) };
        let bytes = fs::read(folder.join(name)).unwrap();
        (group, bytes[bytes.len() - 12..].to_vec())
    };
    names(&dir.join("snapshots")).into_iter().map(state).collect()
}

fn converted(dirs: &[PathBuf], lost: &[u64]) -> Result<Report, MigrateError> {
    match migrate(dirs, &lost.iter().copied().map(ServerId).collect())? {
        Outcome::Converted(report) => Ok(report),
        other => panic!("{other:?}"),
    }
}

/// Copies of the cluster `cluster-killed` before each change of one conversion, and the converted cluster.
fn interrupted_conversions() -> (Vec<TempDir>, TempDir) {
    let root = unpack("ae6f4dd", "cluster-killed");
    let mut copies = Vec::new();
    migrate_with(&dirs(&root, &[1, 2, 3]), NONE_LOST, &mut || copies.push(copy(&root))).unwrap();
    (copies, root)
}

#[test]
fn a_conversion_that_ends_before_any_of_its_changes_is_finished_by_the_next() {
    let (copies, whole) = interrupted_conversions();
    let expected = states(&dirs(&whole, &[1])[0]);
    assert_eq!(expected.len(), 3);
    let found: Vec<_> = copies.iter().map(|root| stages(&dirs(root, &[1, 2, 3]))).collect();
    assert_eq!(found.iter().flatten().collect::<BTreeSet<_>>().len(), 4);
    for found in found {
        assert!(!found.contains(&Stage::Old) || found.last() <= Some(&Stage::Blocked), "{found:?}");
    }
    let finish = |step: usize, root: &TempDir| {
        // A start of the old version is refused, but it creates its cache first.
        dirs(root, &[1, 2, 3]).iter().for_each(|dir| fs::create_dir_all(dir.join("meta.sled/db")).unwrap());
        migrate(&dirs(root, &[3, 1, 2]), NONE_LOST).unwrap();
        assert_eq!(stages(&dirs(root, &[1, 2, 3])), [Stage::New].into());
        for (dir, whole) in dirs(root, &[1, 2, 3]).iter().zip(dirs(&whole, &[1, 2, 3])) {
            assert_eq!(states(dir), expected, "{step}");
            assert_eq!(&names(dir) - &["meta.sled".to_owned()].into(), names(&whole), "{step}");
            let old = |dir: &Path| {
                let old = dir.join(OLD_FILES);
                let snapshots = names(&old.join("snapshots/group-0000000000000001"));
                (names(&old), snapshots, fs::read(old.join("wal/owner")).unwrap())
            };
            assert_eq!(old(dir).0.len(), 6, "{step}");
            assert_eq!(old(dir), old(&whole), "{step}");
        }
    };
    // All at once, because each mostly waits for the disk.
    std::thread::scope(|scope| {
        for (step, root) in copies.iter().enumerate() {
            scope.spawn(move || finish(step, root));
        }
    });
}

#[test]
fn new_files_count_only_when_an_exchange_has_begun_and_only_with_those_of_the_same_attempt() {
    let (copies, whole) = interrupted_conversions();
    let at = |wanted: &[Stage]| {
        copies.iter().find(|root| stages(&dirs(root, &[1, 2, 3])).iter().eq(wanted)).unwrap()
    };
    // The old version may have run in the directories that were not blocked yet.
    let again = copy(at(&[Stage::Old, Stage::Blocked]));
    converted(&dirs(&again, &[1, 2, 3]), &[]).unwrap();

    let half = at(&[Stage::Blocked, Stage::New]);
    for some in [&[1, 2][..], &[2, 3]] {
        let refused = migrate(&dirs(half, some), NONE_LOST);
        assert!(matches!(refused, Err(MigrateError::Missing { .. })), "{refused:?}");
    }
    for others in [dirs(half, &[2, 3]), dirs(&copies[0], &[2, 3])] {
        let refused = migrate(&[dirs(&again, &[1]), others].concat(), NONE_LOST);
        assert!(matches!(refused, Err(MigrateError::Mixed { .. })), "{refused:?}");
    }
    assert_eq!(stages(&dirs(half, &[2, 3])), [Stage::Blocked].into());
    assert_eq!(migrate(&dirs(half, &[1, 2, 3]), NONE_LOST).unwrap(), Outcome::Continued);
    assert_eq!(migrate(&dirs(&whole, &[1, 2, 3]), NONE_LOST).unwrap(), Outcome::NothingToDo);
}

#[test]
fn a_log_that_may_have_lost_its_end_does_not_count_for_a_majority() {
    // Server 1 has left. Server 2 stopped cleanly, and lags. Servers 3 and 4 were killed in another boot of their machine.
    let root = unpack("ae6f4dd-odd", "changed-servers");
    let edit = |server: u64, from: &str, to: &str| {
        let file = dirs(&root, &[server])[0].join("running.json");
        let text = fs::read_to_string(&file).unwrap();
        assert!(text.contains(from));
        fs::remove_file(&file).unwrap();
        fs::write(file, text.replace(from, to)).unwrap();
    };
    edit(4, "\"boot_id\": \"", "\"boot_id\": \"not ");
    let refused = converted(&dirs(&root, &[2, 3]), &[4]).unwrap_err().to_string();
    assert!(
        refused.contains("do not hold a majority of shard 0") && refused.contains("server-3: "),
        "{refused}"
    );
    let doubts = |report: Report| report.shards.iter().map(|shard| shard.doubts.len()).collect::<Vec<_>>();
    assert_eq!(doubts(converted(&dirs(&copy(&root), &[2, 3, 4]), &[]).unwrap()), [2, 2]);

    edit(3, "another boot", &kvorum_node::boot_id());
    assert_eq!(doubts(converted(&dirs(&copy(&root), &[2, 3, 4]), &[]).unwrap()), [0, 0]);
    let report = converted(&dirs(&root, &[2, 3]), &[4]).unwrap();
    for shard in report.shards {
        assert_eq!(shard.from, dirs(&root, &[3]).pop());
        assert_eq!(shard.servers, [ServerId(2), ServerId(3)]);
    }
}
