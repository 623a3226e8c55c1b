//! Attributes the CPU time of child processes to the thread that waits for them, so that steps can run in parallel.
//!
//! A child's time includes the descendants that it has waited for, but no container. Only Linux reports it.

use std::cell::Cell;
use std::io::{self, Read};
use std::process::{Child, ExitStatus, Output};
use std::time::Duration;

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

thread_local! {
    static OF_CHILDREN: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The CPU time of all children that this thread has passed to [`wait`].
pub(crate) fn of_children() -> Duration {
    OF_CHILDREN.get()
}

/// Like [`Child::wait`].
pub(crate) fn wait(child: &mut Child) -> io::Result<ExitStatus> {
    // The process must stay a zombie until its times are read.
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    rustix::io::retry_on_intr(|| waitid(WaitId::Pid(Pid::from_child(child)), options))?;
    OF_CHILDREN.set(of_children() + of_process(child.id()).unwrap_or_default());
    child.wait()
}

/// Like [`Child::wait_with_output`].
pub(crate) fn wait_with_output(mut child: Child) -> io::Result<Output> {
    let stderr = child.stderr.take();
    let stderr = std::thread::spawn(|| read_all(stderr));
    let stdout = read_all(child.stdout.take())?;
    let stderr = stderr.join().expect("reading does not panic")?;
    Ok(Output { status: wait(&mut child)?, stdout, stderr })
}

fn read_all(pipe: Option<impl Read>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        pipe.read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

fn of_process(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // These are utime, stime, cutime and cstime. The name before them may contain spaces.
    let fields = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    let ticks: u64 = fields.map(|field| field.parse::<u64>().ok()).sum::<Option<_>>()?;
    Some(Duration::from_millis(1000 * ticks / rustix::param::clock_ticks_per_second()))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_grandchild_counts_for_the_waiting_thread() {
        let script = "(ulimit -t 1; while :; do :; done); exit 3";
        let mut child = std::process::Command::new("/bin/sh").args(["-c", script]).spawn().unwrap();
        assert_eq!(wait(&mut child).unwrap().code(), Some(3));
        assert!(of_children() >= Duration::from_millis(500), "{:?}", of_children());
        assert_eq!(std::thread::spawn(of_children).join().unwrap(), Duration::ZERO);
    }
}
