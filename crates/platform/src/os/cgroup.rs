//! The memory limit of the process's control group, of version 1 or 2: that of a container, or `MemoryMax=` of a systemd unit.

use super::text::{field, read};
use std::path::{Path, PathBuf};

/// The control group with the tightest limit, among that of the process and those above it.
#[derive(Debug, PartialEq, Eq)]
pub struct Cgroup {
    /// Its limit in bytes.
    pub limit: u64,
    dir: PathBuf,
    files: &'static Files,
}

/// The names that a version has for its files, and for the cached files in `memory.stat`.
#[derive(Debug, PartialEq, Eq)]
struct Files {
    limits: &'static [&'static str],
    usage: &'static str,
    cached: [&'static str; 2],
}

const V1: Files = Files {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    cached: ["total_inactive_file", "total_active_file"],
};
const V2: Files = Files {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    cached: ["inactive_file", "active_file"],
};

impl Cgroup {
    /// Finds it by the contents of /proc/self/cgroup and /proc/self/mountinfo; `None` when no group has a limit.
    pub(super) fn find(groups: &str, mounts: &str) -> Option<Cgroup> {
        let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
        let mut found = Vec::new();
        for mount in mounts.lines() {
            let Some((place, kind)) = mount.split_once(" - ") else { continue };
            let (place, kind): (Vec<&str>, Vec<&str>) =
                (place.split(' ').collect(), kind.split(' ').collect());
            let (files, is_v1) = match kind[..] {
                ["cgroup2", ..] => (&V2, false),
                ["cgroup", _, options, ..] if has_memory(options) => (&V1, true),
                _ => continue,
            };
            let own = groups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
                (if is_v1 { has_memory(controllers) } else { controllers.is_empty() })
                    .then_some(Path::new(path))
            });
            let (Some(own), &[_, _, _, root, mounted, ..]) = (own, &place[..]) else { continue };
            // In a container, the mount may show only a part of the tree.
            let below = own.strip_prefix(root).unwrap_or(Path::new(""));
            for dir in below.ancestors().map(|below| Path::new(mounted).join(below)) {
                let limits = files.limits.iter().filter_map(|name| read(dir.join(name)).trim().parse().ok());
                found.extend(limits.min().map(|limit| Cgroup { limit, dir, files }));
            }
        }
        found.into_iter().min_by_key(|group| group.limit)
    }

    /// Bytes that the group could still take. The kernel drops cached files when a process needs the memory.
    pub fn spare_bytes(&self) -> u64 {
        let used: u64 = read(self.dir.join(self.files.usage)).trim().parse().unwrap_or(0);
        let stat = read(self.dir.join("memory.stat"));
        let cached: u64 = self.files.cached.iter().filter_map(|name| field(&stat, name)).sum();
        self.limit.saturating_sub(used.saturating_sub(cached))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn a_unit_has_the_smallest_limit_on_its_way_to_the_root() {
        let root = tree(&[
            ("system.slice/memory.max", "900\n"),
            ("system.slice/memory.current", "700\n"),
            ("system.slice/memory.stat", "anon 400\ninactive_file 200\nactive_file 50\n"),
            ("system.slice/kvorum.service/memory.max", "1000\n"),
            ("system.slice/kvorum.service/memory.high", "max\n"),
            ("other.slice/memory.max", "5\n"),
        ]);
        let mounts =
            format!("30 24 0:26 / {} rw,nosuid shared:4 - cgroup2 cgroup2 rw\n", root.path().display());
        let group = Cgroup::find("0::/system.slice/kvorum.service\n", &mounts).unwrap();
        assert_eq!((group.limit, group.spare_bytes()), (900, 450));
        assert_eq!(Cgroup::find("0::/user.slice\n", &mounts), None);
    }

    #[test]
    fn a_container_of_version_1_sees_its_own_group_at_the_mount() {
        let root = tree(&[("memory/memory.limit_in_bytes", "300\n"), ("cpu/memory.limit_in_bytes", "7\n")]);
        let mount = |name| {
            format!("9 8 0:3 /docker/ab {}/{name} ro - cgroup cgroup rw,{name}\n", root.path().display())
        };
        let groups = "5:cpu:/docker/ab\n4:memory:/docker/ab\n0::/\n";
        assert_eq!(Cgroup::find(groups, &(mount("cpu") + &mount("memory"))).unwrap().limit, 300);
    }
}
