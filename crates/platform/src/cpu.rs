//! CPU time and scheduling priority.

use std::io;
use std::time::Duration;

#[cfg(unix)]
use rustix::time::{ClockId, clock_gettime};

use crate::os::{family, native};

/// CPU time by mode.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuUsage {
    /// Time in user mode.
    pub user: Duration,
    /// Time in the kernel.
    pub system: Duration,
}

impl CpuUsage {
    /// The time of both modes.
    pub fn total(self) -> Duration {
        self.user + self.system
    }
}

/// CPU time of this process.
pub fn process_usage() -> CpuUsage {
    family::process_usage()
}

/// CPU time of the child processes that have exited and were waited for.
#[cfg(unix)]
pub fn children_usage() -> CpuUsage {
    family::cpu_usage(libc::RUSAGE_CHILDREN)
}

/// CPU time of the calling thread.
#[cfg(unix)]
pub fn thread_usage() -> CpuUsage {
    native::thread_usage()
}

/// Total CPU time of the calling thread, more precise than [`thread_usage`].
#[cfg(unix)]
pub fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Total CPU time of any process of this user.
///
/// # Errors
/// When there is no such process.
#[cfg(unix)]
pub fn time_of(pid: u32) -> io::Result<Duration> {
    native::cpu_time_of(pid)
}

/// Lowers the priority of the calling thread, and of no other running thread.
///
/// Linux sets the thread's `niceness`, from 1 to 19. On macOS a niceness would slow the whole process, so the
/// thread gets the quality of service "utility" instead. On Windows, it gets the priority "below normal".
///
/// # Errors
/// When the system rejects the change.
pub fn lower_thread_priority(niceness: i32) -> io::Result<()> {
    native::lower_thread_priority(niceness)
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use kvorum_testkit::wait;

    use super::*;

    #[test]
    fn all_clocks_count_the_work_of_a_thread() {
        let work = Duration::from_millis(40);
        let began = std::time::Instant::now();
        while thread_time() < work {
            assert!(began.elapsed() < wait::TIMEOUT);
        }
        assert!(thread_usage().total() >= work / 2);
        assert!(process_usage().total() >= work / 2);
        assert!(time_of(std::process::id()).unwrap() >= work / 2);
    }

    #[test]
    fn a_lower_priority_affects_only_the_calling_thread() {
        let before = native::thread_priority();
        let lowered = std::thread::spawn(|| {
            lower_thread_priority(19).unwrap();
            native::thread_priority()
        });
        assert_eq!(lowered.join().unwrap(), native::LOWEST_PRIORITY);
        assert_eq!(native::thread_priority(), before);
    }
}
