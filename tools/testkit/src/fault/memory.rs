//! A memory limit of the kernel: a control group, as a container has. Needs root.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

/// A control group with a memory limit. Dropping this removes it, if its processes have ended.
#[derive(Debug)]
pub(crate) struct MemoryGroup {
    dir: PathBuf,
    limit_file: &'static str,
}

impl MemoryGroup {
    /// Makes a group below that of this process. In version 2 it stands beside it, because only groups without processes have such children.
    pub(crate) fn make(name: &str, bytes: u64) -> Result<MemoryGroup> {
        let groups = std::fs::read_to_string("/proc/self/cgroup")?;
        let own = |kind: &str| {
            groups.lines().find_map(|line| line.split_once(':')?.1.strip_prefix(kind)).map(Path::new)
        };
        let (parent, limit) = match own("memory:/") {
            Some(own) => (Path::new("/sys/fs/cgroup/memory").join(own), "memory.limit_in_bytes"),
            None => {
                let own = own(":/").context("this process has no control group")?;
                (Path::new("/sys/fs/cgroup").join(own.parent().unwrap_or(own)), "memory.max")
            }
        };
        let dir = parent.join(name);
        std::fs::create_dir(&dir).with_context(|| format!("making the control group {}", dir.display()))?;
        let group = MemoryGroup { dir, limit_file: limit };
        group.set_limit(bytes)?;
        Ok(group)
    }

    pub(crate) fn set_limit(&self, bytes: u64) -> Result<()> {
        std::fs::write(self.dir.join(self.limit_file), bytes.to_string())
            .context("limiting the memory of a control group")
    }

    /// Moves a running process into this group. Memory that it has touched already stays charged to its old group.
    pub(crate) fn add(&self, pid: u32) -> Result<()> {
        std::fs::write(self.dir.join("cgroup.procs"), pid.to_string()).context("joining a control group")
    }

    /// A command that runs a program in this group.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("sh");
        command
            .args(["-ec", "echo $$ > \"$0\"; exec \"$@\""])
            .arg(self.dir.join("cgroup.procs"))
            .arg(program);
        command
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.dir);
    }
}
