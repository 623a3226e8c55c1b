//! Process lifetime, signals and open files.

#[cfg(unix)]
use std::ffi::OsString;
use std::io;
#[cfg(unix)]
use std::path::PathBuf;
use std::time::Duration;

#[cfg(unix)]
use rustix::process::{Pid, kill_process};

use crate::os::{family, features, native};

/// A signal that ends a process.
#[derive(Clone, Copy, Debug)]
pub enum Signal {
    /// SIGTERM.
    Terminate,
    /// SIGKILL.
    Kill,
}

/// The scheduling state of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProcessState {
    /// It runs or waits.
    Running,
    /// A signal has suspended it.
    Stopped,
    /// It does not exist, or is a zombie.
    Exited,
}

/// Sends a signal to one process.
///
/// # Errors
/// When there is no such process.
#[cfg(unix)]
pub fn send_signal(pid: u32, signal: Signal) -> io::Result<()> {
    let pid = pid.try_into().ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    let signal = match signal {
        Signal::Terminate => rustix::process::Signal::TERM,
        Signal::Kill => rustix::process::Signal::KILL,
    };
    Ok(kill_process(pid, signal)?)
}

/// The state of any process of this user.
#[cfg(unix)]
pub fn state_of(pid: u32) -> ProcessState {
    native::state_of(pid)
}

/// Arranges that this process gets SIGTERM when its parent, which has this PID, exits. Linux watches the parent's
/// thread that started this process.
///
/// # Errors
/// When the parent has already exited, or cannot be watched. Windows cannot watch it.
pub fn terminate_with_parent(parent: u32) -> io::Result<()> {
    family::terminate_with_parent(parent)
}

/// A path from which this binary can be started again. On Linux it works even if the file was removed.
///
/// # Errors
/// When the system does not know the path.
#[cfg(unix)]
pub fn executable() -> io::Result<PathBuf> {
    features().executable()
}

/// Replaces the arguments that `ps` and [`std::env::args_os`] show by others of the same lengths. Call it before
/// other threads start.
///
/// # Errors
/// When the lengths differ, or the system does not support it. Only Linux does.
#[cfg(unix)]
pub fn overwrite_arguments(args: &[OsString]) -> io::Result<()> {
    if !std::env::args_os().map(|arg| arg.len()).eq(args.iter().map(|arg| arg.len())) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let terminated = args.iter().flat_map(|arg| arg.as_encoded_bytes().iter().copied().chain([0]));
    features().overwrite_arguments(&terminated.collect::<Vec<u8>>())
}

/// The ID of the user that owns the files and sockets of this process.
#[cfg(unix)]
pub fn user() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// How long ago this process started; zero if unknown.
pub fn age() -> Duration {
    native::age().unwrap_or_default()
}

/// Number of threads of this process; 0 if unknown.
pub fn threads() -> u64 {
    native::threads().unwrap_or(0)
}

/// Number of open file descriptors, or of handles on Windows; 0 if unknown.
pub fn open_files() -> u64 {
    features().open_files()
}

/// The limit on open file descriptors, if any.
pub fn open_file_limit() -> Option<u64> {
    family::open_file_limit()
}

/// Raises the limit on open file descriptors as far as the system allows. It never lowers it.
///
/// # Errors
/// When the system rejects the new limit.
pub fn raise_open_file_limit() -> io::Result<()> {
    family::raise_open_file_limit()
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use kvorum_testkit::wait;

    use super::*;

    #[test]
    fn the_state_of_a_child_follows_its_signals() {
        let mut child =
            std::process::Command::new("sleep").env("PATH", "/usr/bin:/bin").arg("600").spawn().unwrap();
        let pid = child.id();
        assert_eq!(state_of(pid), ProcessState::Running);
        kill_process(Pid::from_child(&child), rustix::process::Signal::STOP).unwrap();
        let stopped = wait::blocking("it has stopped", || state_of(pid) == ProcessState::Stopped);
        send_signal(pid, Signal::Kill).unwrap();
        stopped.unwrap();
        wait::blocking("it has exited", || state_of(pid) == ProcessState::Exited).unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGKILL));
    }

    #[test]
    fn the_age_counts_from_the_start_of_the_process() {
        std::thread::sleep(Duration::from_millis(50));
        // Linux counts in steps of 10 ms.
        assert!((Duration::from_millis(30)..Duration::from_secs(3_600)).contains(&age()), "{:?}", age());
    }

    #[test]
    fn a_new_thread_is_counted() {
        assert!(std::thread::spawn(threads).join().unwrap() >= 2);
    }
}
