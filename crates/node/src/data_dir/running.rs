//! The last run of the server in this data directory, and whether the logs here can be trusted (`running.json`). See
//! crates/node/FORMATS.md, "Running".
//!
//! At a start, this file answers two questions:
//!
//! - To which replica does a group's log belong? A log belongs to one replica id. If the topology names another one,
//!   the log is deleted before the new replica is opened.
//! - Is the log complete? A log that is synced late may have lost its end if the machine went down while the server
//!   ran. The kernel's boot id, which differs from the one of the last run, shows that. Such a log is in *doubt* until
//!   its replica is replaced or an operator decides to trust it.
//!
//! Other servers answer a third question: is this the directory that ran last, or an old copy of it? Each start gets an
//! id of its own. Before two servers exchange anything else, they send each other the ids of their last starts
//! ([`Running::greeting`]), and each remembers the last start of every other server ([`Running::meet`]). If a greeting
//! lacks a start that another server remembers, the server runs on an old copy. The file format and the code call a
//! start a *life*.
//!
//! Contract: all changes are on disk before a call returns. A replica's log is opened only after the replica is entered
//! here. A doubt is entered before the first write to the log.
//!
//! Logs that are synced before entries are acknowledged are never in doubt; the meta group's log is one of them. Votes
//! are always synced first.

use crate::data_dir::atomic_file::{read, write_durably};
use kvorum_cluster::ReplicaId;
use kvorum_proto::admin as rpc;
use kvorum_raft::MeetError;
use kvorum_raft::disk::Disk;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tracing::warn;

const FILE: &str = "running.json";

/// Format of `running.json`. A number never changes its meaning; a new format gets a new number.
const FORMAT: u32 = 1;

/// Number of start ids that are kept. After more starts than this, a server that was away cannot tell whether the directory is an old copy.
const INCARNATIONS_KEPT: usize = 64;

/// Number of other servers whose last start is kept. The highest server numbers are kept.
const MET_KEPT: usize = 1024;

/// Why a log is in doubt after a start.
const UNCLEAN: &str = "the machine went down while the server ran, and what was acknowledged within about the last second \
                       before may be missing from the log";

/// Why the file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RunningError {
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file existed, and is missing or damaged now.
    #[error("{path} is lost, so the logs on this server cannot be trusted: {reason}")]
    Lost {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The file has an unknown format, or was written by a newer version.
    #[error("{path}: cannot determine whether the logs on this server can be trusted: {reason}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
}

/// Owner of `running.json`.
pub(crate) struct Running {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Held from before a change until it is saved. `state` is free during the sync, because the threads of heartbeats and shards read it.
    changing: Mutex<()>,
    state: Mutex<State>,
    /// The last frame of the log when the server started.
    first_frame: AtomicU64,
    /// How far the logs of other servers reached: for each server, the number of its start, and a frame that it had on
    /// disk then. This detects a copy that was made while the server ran: such a copy lists that start, too, but its
    /// log is shorter.
    reached: Mutex<BTreeMap<u64, (u64, u64)>>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
struct State {
    format: u32,
    /// The kernel's boot id during this run.
    boot_id: String,
    /// The server has stopped, and everything it wrote was synced.
    clean: bool,
    /// The replica that owns each Raft group's log.
    replicas: BTreeMap<u64, Tenant>,
    lives: Incarnations,
    /// The last known start of each other server, by server number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    met: BTreeMap<u64, Life>,
}

impl State {
    /// Marks all logs that are synced late as doubtful. Returns whether there are any.
    fn doubt_late_logs(&mut self, why: &str) -> bool {
        let late = self.replicas.values_mut().filter(|tenant| tenant.lazy && !tenant.gone);
        late.map(|tenant| tenant.doubt.get_or_insert_with(|| why.to_owned())).count() > 0
    }
}

/// The starts of a data directory.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
struct Incarnations {
    /// Number of starts.
    count: u64,
    /// The random ids of the last [`INCARNATIONS_KEPT`] starts, the newest at the end.
    ids: Vec<u64>,
}

/// One start of a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
struct Life {
    /// Counts from 1.
    number: u64,
    id: u64,
}

impl Incarnations {
    fn begin(&mut self, id: u64) {
        self.count += 1;
        self.ids.push(id);
        let surplus = self.ids.len().saturating_sub(INCARNATIONS_KEPT);
        self.ids.drain(..surplus);
    }

    fn greeting(&self) -> rpc::Greeting {
        rpc::Greeting { life: self.count, ids: self.ids.clone(), ..Default::default() }
    }

    fn last(&self) -> Option<Life> {
        self.ids.last().map(|&id| Life { number: self.count, id })
    }

    /// Whether `life` is one of these starts. Returns `true` for a start that is older than the ids that are kept.
    fn include(&self, life: Life) -> bool {
        let Some(ago) = self.count.checked_sub(life.number) else { return false };
        let at = usize::try_from(ago).ok().and_then(|ago| self.ids.len().checked_sub(ago + 1));
        at.is_none_or(|at| self.ids[at] == life.id)
    }
}

/// The replica that owns a group's log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tenant {
    pub(crate) replica: ReplicaId,
    /// Entries are acknowledged before they are synced.
    lazy: bool,
    /// Why the log cannot be trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) doubt: Option<String>,
    /// The replica has left its shard. Its data are not needed any more, and it is never opened again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) gone: bool,
    /// Doubts that an operator has dismissed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    trusted: Vec<Trusted>,
}

/// An operator's decision to trust a log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
struct Trusted {
    by: String,
    at_ms: u64,
    doubt: String,
}

impl Running {
    /// Reads the file in `dir`, determines which logs are in doubt, and records that the server runs now. `boot_id` is
    /// the kernel's; an empty one is unknown and equals no other. `life` is the random id of this start. `exists` says
    /// that the file must exist already.
    pub(crate) fn load(
        disk: Arc<dyn Disk>,
        dir: &Path,
        boot_id: &str,
        life: u64,
        exists: bool,
    ) -> Result<Running, RunningError> {
        let path = dir.join(FILE);
        let damaged = |reason: String| RunningError::Damaged { path: path.clone(), reason };
        let before = match read(&*disk, &path) {
            Ok(bytes) => {
                let state: State = serde_json::from_slice(&bytes).map_err(|error| {
                    let reason = error.to_string();
                    let path = path.clone();
                    if error.is_data() { damaged(reason) } else { RunningError::Lost { path, reason } }
                })?;
                if state.format != FORMAT {
                    return Err(damaged(format!("unsupported format {}: expected {FORMAT}", state.format)));
                }
                Some(state)
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(RunningError::Lost { path, reason: error.to_string() });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && exists => {
                return Err(RunningError::Lost { path, reason: error.to_string() });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(RunningError::Io { path, source }),
        };
        let is_new = before.is_none();
        let mut state = State {
            format: FORMAT,
            boot_id: boot_id.to_owned(),
            clean: false,
            replicas: BTreeMap::new(),
            lives: Incarnations::default(),
            met: BTreeMap::new(),
        };
        if let Some(before) = before {
            (state.lives, state.met) = (before.lives, before.met);
            let went_down = !before.clean && (boot_id.is_empty() || before.boot_id != boot_id);
            state.replicas = before.replicas;
            if went_down {
                state.doubt_late_logs(UNCLEAN);
            }
        }
        state.lives.begin(life);
        let (first_frame, reached) = (AtomicU64::new(0), Mutex::default());
        let running = Running {
            disk,
            path,
            changing: Mutex::default(),
            state: Mutex::new(state),
            first_frame,
            reached,
        };
        running.save(&running.state.lock())?;
        if is_new {
            // Save a second time, so that the file and its previous version both exist. Later starts then need no new blocks on the disk.
            running.save(&running.state.lock())?;
        }
        Ok(running)
    }

    /// The replica that owns a group's log.
    pub(crate) fn tenant(&self, group: u64) -> Option<Tenant> {
        self.state.lock().replicas.get(&group).cloned()
    }

    /// The groups that have or had a log here, with the replica that owns it or did so last.
    pub(crate) fn tenants(&self) -> Vec<(u64, ReplicaId)> {
        self.state.lock().replicas.iter().map(|(group, tenant)| (*group, tenant.replica)).collect()
    }

    /// Makes a replica the owner of a group's log. The log has to be empty or the replica's own.
    pub(crate) fn occupy(&self, group: u64, replica: ReplicaId, lazy: bool) -> Result<(), RunningError> {
        let tenant = Tenant { replica, lazy, doubt: None, gone: false, trusted: Vec::new() };
        self.change(|state| state.replicas.insert(group, tenant)).map(|_| ())
    }

    /// Records that the owner of a group's log has left its shard.
    pub(crate) fn vacate(&self, group: u64) -> Result<(), RunningError> {
        self.change(|state| {
            if let Some(tenant) = state.replicas.get_mut(&group) {
                (tenant.gone, tenant.doubt) = (true, None);
            }
        })
    }

    /// Dismisses the doubt about a group's log, by decision of an operator.
    pub(crate) fn trust(&self, group: u64, by: &str, at_ms: u64) -> Result<(), RunningError> {
        self.change(|state| {
            if let Some(tenant) = state.replicas.get_mut(&group)
                && let Some(doubt) = tenant.doubt.take()
            {
                tenant.trusted.push(Trusted { by: by.to_owned(), at_ms, doubt });
            }
        })
    }

    /// Records that the log, when it was opened, lacked entries that were acknowledged before they were synced.
    pub(crate) fn log_forgot(&self, what: &str) -> Result<(), RunningError> {
        self.change(|state| state.doubt_late_logs(what)).map(|_| ())
    }

    /// Records that the log has failed, so entries that were acknowledged before they were synced may be lost. Returns
    /// `None` when no log here is synced late.
    ///
    /// The doubt is recorded together with a new start id, and the returned greeting announces that id to other
    /// servers. If the record does not reach this disk, the next start lacks the id, and the other servers notice that.
    pub(crate) fn log_failed(&self, life: u64, why: &str) -> Option<rpc::Greeting> {
        let _changing = self.begin_change();
        let mut state = self.state.lock();
        if !state.doubt_late_logs(&format!("the log failed while the server ran: {why}")) {
            return None;
        }
        state.lives.begin(life);
        if let Err(error) = self.save(&state) {
            warn!(%error, "cannot record the log failure");
        }
        Some(state.lives.greeting())
    }

    /// Sets the last frame of the log, when the log has been opened.
    pub(crate) fn log_begins_behind(&self, frame: u64) {
        self.first_frame.store(frame, Ordering::Relaxed);
    }

    /// The greeting that this server sends to another one before anything else.
    pub(crate) fn greeting(&self) -> rpc::Greeting {
        let first_frame = self.first_frame.load(Ordering::Relaxed);
        rpc::Greeting { first_frame, ..self.state.lock().lives.greeting() }
    }

    /// Records that another server's log is on disk up to this frame.
    pub(crate) fn learn_frame(&self, server: u64, frame: u64) {
        let life = self.state.lock().met.get(&server).map_or(0, |life| life.number);
        self.reached.lock().insert(server, (life, frame));
    }

    /// Checks the greeting of another server, and remembers its last start.
    pub(crate) fn meet(&self, server: u64, greeting: rpc::Greeting) -> Result<(), MeetError> {
        #[cfg(feature = "bugs")]
        if [kvorum_bugs::Bug::WipedServerVotes, kvorum_bugs::Bug::OldDataTrusted]
            .into_iter()
            .any(kvorum_bugs::has)
        {
            return Ok(());
        }
        if let Some(&(life, frame)) = self.reached.lock().get(&server)
            && life < greeting.life
            && (1..frame).contains(&greeting.first_frame)
        {
            return Err(MeetError::Forgot(format!(
                "the data directory of server {server} is outdated: its log ends at frame {}, but had \
                 reached frame {frame}",
                greeting.first_frame
            )));
        }
        let lives = Incarnations { count: greeting.life, ids: greeting.ids };
        let _changing = self.begin_change();
        let mut state = self.state.lock();
        let known = state.met.get(&server).copied();
        if let Some(known) = known.filter(|known| !lives.include(*known)) {
            return Err(MeetError::Forgot(format!(
                "the data directory of server {server} is outdated: it has no record of start number {}",
                known.number
            )));
        }
        let Some(last) = lives.last().filter(|last| known != Some(*last)) else { return Ok(()) };
        state.met.insert(server, last);
        if state.met.len() > MET_KEPT {
            state.met.pop_first();
        }
        let next = state.clone();
        drop(state);
        // A full disk on this server must not exclude other servers. Until this server stops, it remembers the start in memory.
        if let Err(error) = self.save(&next) {
            warn!(server, %error, "cannot record the latest start of a peer");
        }
        Ok(())
    }

    /// Records that the server has stopped and everything it wrote is on disk.
    pub(crate) fn stopped(&self) -> Result<(), RunningError> {
        self.change(|state| state.clean = true)
    }

    fn begin_change(&self) -> MutexGuard<'_, ()> {
        self.changing.try_lock().unwrap_or_else(|| kvorum_raft::block_in_place(|| self.changing.lock()))
    }

    fn change<R>(&self, change: impl FnOnce(&mut State) -> R) -> Result<R, RunningError> {
        let _changing = self.begin_change();
        let mut state = self.state.lock();
        let mut next = state.clone();
        let result = change(&mut next);
        if next != *state {
            MutexGuard::unlocked(&mut state, || self.save(&next))?;
            *state = next;
        }
        Ok(result)
    }

    fn save(&self, state: &State) -> Result<(), RunningError> {
        let bytes = serde_json::to_vec_pretty(state).expect("this is plain data");
        write_durably(&*self.disk, &self.path, &bytes)
            .map_err(|source| RunningError::Io { path: self.path.clone(), source })
    }
}

/// The last records of a server that is not running.
pub(crate) struct LastNotes(State);

impl LastNotes {
    /// Reads the file in `dir` without changing it; `None` when it is missing or unusable.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Option<LastNotes> {
        let bytes = read(disk, &dir.join(FILE)).ok()?;
        serde_json::from_slice(&bytes).ok().map(LastNotes)
    }

    /// Whether this directory knows of a start of another server that the directory of that server lacks.
    pub(crate) fn knows_later_start(&self, server: u64, of_it: &LastNotes) -> bool {
        self.0.met.get(&server).is_some_and(|known| !of_it.0.lives.include(*known))
    }

    /// The replica that owns a group's log, and a reason if the log may lack its end.
    pub(crate) fn tenant(&self, group: u64) -> Option<(ReplicaId, Option<String>)> {
        let tenant = self.0.replicas.get(&group).filter(|tenant| !tenant.gone)?;
        let doubt = tenant.doubt.clone().or_else(|| {
            let unclean = "unclean shutdown: if the machine went down as well, up to about one second of \
                           acknowledged writes may be missing";
            (tenant.lazy && !self.0.clean).then(|| unclean.to_owned())
        });
        Some((tenant.replica, doubt))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_raft::disk::MemoryDisk;

    fn load(disk: &MemoryDisk, boot_id: &str) -> Running {
        Running::load(Arc::new(disk.clone()), Path::new("/data"), boot_id, 7, false).unwrap()
    }

    fn doubted(running: &Running) -> Vec<u64> {
        let state = running.state.lock();
        let doubted = state.replicas.iter().filter(|(_, tenant)| tenant.doubt.is_some());
        doubted.map(|(group, _)| *group).collect()
    }

    #[test]
    fn the_state_is_readable_while_a_change_waits_for_the_disk() {
        let disk = MemoryDisk::default();
        let running = load(&disk, "boot");
        let is_readable = || running.state.try_lock().is_some_and(|state| state.met.contains_key(&2));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        std::thread::scope(|scope| {
            // The disk does nothing else during an update.
            disk.update(&running.path, |_| {
                scope.spawn(|| running.meet(2, running.greeting()).unwrap());
                runtime.block_on(kvorum_testkit::wait::eventually("the state is readable", is_readable));
            });
        });
        assert!(load(&disk, "boot").state.lock().met.contains_key(&2));
    }

    /// A server with two logs: group 1 is synced late, group 2 is not.
    fn ran(disk: &MemoryDisk) -> Running {
        let running = load(disk, "a");
        running.occupy(1, ReplicaId(1), true).unwrap();
        running.occupy(2, ReplicaId(4), false).unwrap();
        running
    }

    #[test]
    fn a_late_log_is_in_doubt_when_the_machine_went_down_under_a_server_that_ran() {
        for (boot_id, clean, expected) in [
            ("a", false, &[][..]),
            ("b", false, &[1][..]),
            ("", false, &[1][..]),
            ("a", true, &[][..]),
            ("b", true, &[][..]),
            ("", true, &[][..]),
        ] {
            let disk = MemoryDisk::default();
            let running = ran(&disk);
            if clean {
                running.stopped().unwrap();
            }
            // Everything that was confirmed is on disk, even if all other data are lost.
            let disk = disk.power_cut(0);
            assert_eq!(doubted(&load(&disk, boot_id)), expected, "{boot_id:?} {clean}");
        }
    }

    #[test]
    fn a_doubt_stays_until_the_replica_is_another_or_an_operator_decides() {
        let disk = MemoryDisk::default();
        ran(&disk);
        assert_eq!(doubted(&load(&disk, "b")), [1]);
        // Neither a clean stop nor a kill of the next run makes the log complete.
        load(&disk, "b").stopped().unwrap();
        let running = load(&disk, "b");
        assert_eq!(doubted(&running), [1]);
        running.trust(2, "nobody doubted that one", 1).unwrap();
        running.trust(1, "ann", 7).unwrap();
        let running = load(&disk, "b");
        assert_eq!(doubted(&running), [0; 0]);
        assert_eq!(running.tenant(1).unwrap().replica, ReplicaId(1));
        let trusted = Trusted { by: "ann".into(), at_ms: 7, doubt: UNCLEAN.into() };
        assert_eq!(running.tenant(1).unwrap().trusted, [trusted]);

        assert_eq!(doubted(&load(&disk, "c")), [1]);
        let running = load(&disk, "c");
        running.occupy(1, ReplicaId(9), true).unwrap();
        assert_eq!(doubted(&running), [0; 0]);
        assert_eq!(doubted(&load(&disk, "d")), [1], "the new one is no better than the old one");
    }

    #[test]
    fn a_replica_that_left_is_remembered_and_not_doubted() {
        let disk = MemoryDisk::default();
        let running = ran(&disk);
        running.vacate(1).unwrap();
        running.vacate(9).unwrap();
        let running = load(&disk.power_cut(0), "b");
        let tenant = running.tenant(1).unwrap();
        assert_eq!((tenant.replica, tenant.gone, tenant.doubt), (ReplicaId(1), true, None));
        assert!(running.tenant(9).is_none() && !running.tenant(2).unwrap().gone);
        running.occupy(1, ReplicaId(8), true).unwrap();
        assert!(!running.tenant(1).unwrap().gone);
    }

    #[test]
    fn a_file_that_is_not_understood_is_refused() {
        for content in ["", "{}", r#"{"format":2,"boot_id":"","clean":true,"replicas":{}}"#] {
            let disk = MemoryDisk::default();
            write_durably(&disk, Path::new("/data/running.json"), content.as_bytes()).unwrap();
            let refused = Running::load(Arc::new(disk), Path::new("/data"), "a", 7, true).err().unwrap();
            assert!(refused.to_string().contains("running.json"), "{refused}");
        }
        let gone = Running::load(Arc::new(MemoryDisk::default()), Path::new("/data"), "a", 7, true);
        assert!(matches!(gone, Err(RunningError::Lost { .. })));
    }

    #[test]
    fn an_old_copy_of_a_directory_is_known_by_its_lives() {
        let start = |disk: &MemoryDisk, life: u64| {
            Running::load(Arc::new(disk.clone()), Path::new("/data"), "a", life, false).unwrap()
        };
        let (here, other) = (MemoryDisk::default(), MemoryDisk::default());
        start(&other, 100);
        let copy = other.kill();
        start(&here, 1).meet(2, start(&other, 101).greeting()).unwrap();
        // The server is killed and started again, once and many times. It is still the same directory.
        let here = start(&here.power_cut(0), 2);
        for life in 102..110 {
            start(&other, life);
        }
        here.meet(2, start(&other, 110).greeting()).unwrap();
        // The copy is refused at its first start and at later ones, even when it has had as many starts as the original.
        for life in 201..230 {
            let refused = here.meet(2, start(&copy, life).greeting()).unwrap_err();
            assert!(matches!(refused, MeetError::Forgot(_)), "{refused}");
        }
        here.meet(2, start(&other, 111).greeting()).unwrap();
        here.meet(3, start(&copy, 230).greeting()).unwrap();
        // After this many starts, the last known one is no longer in the greeting.
        for life in 1000..1100 {
            start(&other, life);
        }
        here.meet(2, start(&other, 1100).greeting()).unwrap();
    }

    #[test]
    fn a_copy_made_in_the_middle_of_a_life_is_known_by_its_log() {
        let (here, other) = (load(&MemoryDisk::default(), "a"), MemoryDisk::default());
        let start = |first_frame, life| {
            let running =
                Running::load(Arc::new(other.clone()), Path::new("/data"), "a", life, false).unwrap();
            running.log_begins_behind(first_frame);
            here.meet(2, running.greeting())
        };
        start(10, 1).unwrap();
        here.learn_frame(2, 50);
        start(50, 2).unwrap();
        here.learn_frame(2, 80);
        let refused = start(79, 3).unwrap_err();
        assert!(matches!(&refused, MeetError::Forgot(why) if why.contains("frame 79")), "{refused}");
    }

    #[test]
    fn a_full_disk_keeps_no_server_away() {
        let disk = MemoryDisk::default();
        let running = load(&disk, "a");
        disk.set_capacity(0);
        let greeting = |id| rpc::Greeting { life: 1, ids: vec![id], ..Default::default() };
        running.meet(2, greeting(5)).unwrap();
        assert!(matches!(running.meet(2, greeting(6)), Err(MeetError::Forgot(_))));
    }

    #[test]
    fn the_persisted_form() {
        let disk = MemoryDisk::default();
        ran(&disk);
        let bytes = read(&disk, Path::new("/data/running.json")).unwrap();
        let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        let expected = serde_json::json!({
            "format": 1, "boot_id": "a", "clean": false,
            "replicas": {"1": {"replica": 1, "lazy": true}, "2": {"replica": 4, "lazy": false}},
            "lives": {"count": 1, "ids": [7]},
        });
        assert_eq!(json, expected);
    }
}
