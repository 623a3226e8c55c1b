//! The target's `import-mode`, which suspends eviction, and the expiration of the selected keys.
//!
//! The setting outlives an importer. So an importer sends heartbeats, whose absence the cluster reports, and every import that finishes
//! ends the mode, whoever set it.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use super::Target;
use super::marker::marker_name;
use crate::error::{Error, Result, TargetError};
use crate::net::connection::{Connection, integer};
use crate::report::warn;
use crate::selection::Selection;

/// The servers look for a client with this name.
const CLIENT_NAME: &str = "kvorum-import";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Returns 1 when the shard keeps a key whose TTL has ended. It begins with a write that a full shard accepts.
const PROBE: &str =
    "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], '', 'PXAT', 1) return redis.call('DEL', KEYS[1])";
/// How long a setting of the cluster may take to reach a shard.
const SETTING_TIMEOUT: Duration = Duration::from_secs(30);

/// Shows the target that the importer is alive, until it is dropped.
#[must_use]
pub(crate) struct Heartbeat {
    _stop: Sender<()>,
}

/// Turns the mode on in every shard.
pub(crate) fn enter(target: &Target, selection: &Selection) -> Result<Heartbeat> {
    let heartbeat = Heartbeat::start(target)?;
    turn_on(target, selection)?;
    Ok(heartbeat)
}

/// Like [`enter`], for a live import. It can do without the mode, because its cutover then compares every key.
pub(crate) fn enter_if_allowed(target: &Target, selection: &Selection) -> Result<Heartbeat> {
    let heartbeat = Heartbeat::start(target)?;
    match turn_on(target, selection) {
        Err(error @ Error::Target(TargetError::ImportModeRejected(_))) => {
            warn(format_args!("{error}. Continuing without it, so the cutover compares all keys"));
        }
        outcome => outcome?,
    }
    Ok(heartbeat)
}

fn turn_on(target: &Target, selection: &Selection) -> Result<()> {
    let value = selection.scope().map_or_else(|| "yes".to_owned(), |scope| scope.to_string());
    match set(target, &value) {
        Err(error) if error.is_permanent_rejection() => {
            Err(TargetError::ImportModeRejected(error.into()).into())
        }
        outcome => outcome,
    }
}

pub(crate) fn is_on(target: &Target) -> Result<bool> {
    match target.leader(0).run(|connection| connection.call_if_allowed(&["CONFIG", "GET", "import-mode"]))? {
        Some(setting) => Ok(setting.element(1).bytes() == b"yes"),
        None => is_in_effect(target, 0),
    }
}

/// Returns once the mode is off in every shard.
pub(crate) fn end(target: &Target) -> Result<()> {
    if target.is_kvorum()? && is_on(target)? {
        set(target, "no").map_err(|cause| TargetError::ImportModeStaysOn(cause.into()))?;
    }
    Ok(())
}

fn set(target: &Target, value: &str) -> Result<()> {
    let is_on = value != "no";
    let command = ["CONFIG", "SET", "import-mode", value];
    target.leader(0).run(|connection| connection.call(&command))?;
    let started = Instant::now();
    for shard in 0..target.slots.shards() {
        while is_in_effect(target, shard)? != is_on {
            if started.elapsed() > SETTING_TIMEOUT {
                return Err(TargetError::ImportModeTimeout(SETTING_TIMEOUT).into());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    Ok(())
}

fn is_in_effect(target: &Target, shard: usize) -> Result<bool> {
    let key = format!("{}:probe", marker_name(&target.slots, shard)?);
    match target.leader(shard).run(|connection| connection.call(&["EVAL", PROBE, "1", &key])) {
        // The end of the mode takes its memory margin away, which can leave no room for the probe.
        Err(error) if error.is_out_of_memory() => Ok(false),
        reply => Ok(integer::<u64>(&reply?)? == 1),
    }
}

impl Heartbeat {
    fn start(target: &Target) -> Result<Heartbeat> {
        let marker = marker_name(&target.slots, 0)?;
        let beat = move |connection: &mut Connection| {
            connection.call_if_allowed(&["CLIENT", "SETNAME", CLIENT_NAME])?;
            // A command with a key reaches a server even through a proxy.
            connection.call(&["EXISTS", &marker])
        };
        let mut leader = target.leader(0);
        leader.run(&beat)?;
        let (stop, stopped) = channel();
        std::thread::spawn(move || {
            while stopped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // The threads that write report an unreachable target.
                _ = leader.attempt(&beat);
            }
        });
        Ok(Heartbeat { _stop: stop })
    }
}
