//! Memory and processor time of processes, as the kernel reports them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_platform::{cpu, memory};

/// Whether this process runs as root.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Resident memory of a process, in bytes.
///
/// # Errors
/// When there is no such process.
pub fn resident_bytes(pid: u32) -> Result<u64> {
    Ok(memory::usage_of(pid).with_context(|| format!("the memory of process {pid}"))?.resident_bytes)
}

/// The largest resident memory that a process has had, in bytes.
///
/// # Errors
/// When there is no such process.
pub fn peak_resident_bytes(pid: u32) -> Result<u64> {
    memory::peak_resident_bytes_of(pid).with_context(|| format!("the peak memory of process {pid}"))
}

/// Processor time that a process took so far, with all its threads.
///
/// # Errors
/// When there is no such process.
pub fn cpu_time(pid: u32) -> Result<Duration> {
    cpu::time_of(pid).with_context(|| format!("the CPU time of process {pid}"))
}

/// The CPU time that the threads of a process use while they are sampled, including threads that have exited since.
#[derive(Debug)]
pub struct ThreadTimes {
    pid: u32,
    /// The last sample, by the thread's directory in `/proc`.
    last: BTreeMap<std::path::PathBuf, Duration>,
    /// The time since the start. Threads of the same name are added up.
    pub by_name: BTreeMap<String, Duration>,
}

impl ThreadTimes {
    /// Starts counting.
    ///
    /// # Errors
    /// When there is no such process, or the system is not Linux.
    pub fn start(pid: u32) -> Result<ThreadTimes> {
        let mut times = ThreadTimes { pid, last: BTreeMap::new(), by_name: BTreeMap::new() };
        times.sample()?;
        times.by_name.clear();
        Ok(times)
    }

    /// Adds the time since the last sample.
    ///
    /// # Errors
    /// When the process has ended.
    pub fn sample(&mut self) -> Result<()> {
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.pid))? {
            let path = thread?.path();
            // A thread may exit at any time.
            if let Ok(name) = std::fs::read_to_string(path.join("comm"))
                && let Ok(time) = times(&path.join("stat").display().to_string(), 14)
            {
                let before = self.last.insert(path, time).unwrap_or_default();
                *self.by_name.entry(name.trim_end().to_owned()).or_default() += time.saturating_sub(before);
            }
        }
        Ok(())
    }
}

/// The sum of two fields, numbered from 1 as in proc(5).
fn times(path: &str, first: usize) -> Result<Duration> {
    let stat = std::fs::read_to_string(path).with_context(|| path.to_owned())?;
    let ticks = fields(&stat, first).with_context(|| format!("{path} says {stat}"))?;
    Ok(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

fn fields(stat: &str, first: usize) -> Option<u64> {
    // The second field is a name in parentheses, which may contain any characters.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut numbers = after_name.split_ascii_whitespace().skip(first - 3);
    Some(numbers.next()?.parse::<u64>().ok()? + numbers.next()?.parse::<u64>().ok()?)
}

/// The arguments of a process as `ps` shows them, separated by spaces; `None` on other systems than Linux.
pub fn command_line(pid: u32) -> Option<String> {
    let read = || std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    cfg!(target_os = "linux").then(|| read().replace('\0', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_counted_from_the_name_on() {
        let stat = "7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15";
        assert_eq!((fields(stat, 14), fields(stat, 16)), (Some(23), Some(27)));
        assert_eq!(fields("7 (a) S 1", 14), None);
    }

    #[test]
    fn a_process_that_waits_takes_no_processor_time() {
        let mut sleeper =
            std::process::Command::new("sleep").env("PATH", "/usr/bin:/bin").arg("60").spawn().unwrap();
        std::thread::sleep(Duration::from_millis(100));
        let took = cpu_time(sleeper.id());
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert!(took.unwrap() < Duration::from_millis(50));
    }
}
