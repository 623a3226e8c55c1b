//! The tools that the tests need beside Rust and a C compiler.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cargo::{target_dir, workspace};

/// Tools that some tests need beside Rust and a C compiler, and the Debian packages that contain them.
struct Need {
    is_missing: fn() -> Vec<&'static str>,
    packages: &'static [&'static str],
}

/// The tools that every suite needs.
const ALWAYS: Need = Need {
    is_missing: || {
        let mut missing = not_on_path(&["redis-server", "redis-cli", "redis-benchmark"]);
        if !succeeds(Command::new("python3").args(["-c", "import venv, ensurepip"])) {
            missing.push("python3 with venv");
        }
        missing
    },
    packages: &["redis-server", "redis-tools", "python3-venv"],
};
const NAMESPACES: Need =
    Need { is_missing: || not_on_path(&["ip", "iptables-restore"]), packages: &["iproute2", "iptables"] };
const HIREDIS: Need = Need {
    is_missing: || {
        let includes = ["-fsyntax-only", "-include", "hiredis/hiredis.h", "-x", "c", "/dev/null"];
        if succeeds(Command::new("cc").args(includes)) { Vec::new() } else { vec!["hiredis for C"] }
    },
    packages: &["libhiredis-dev"],
};
const BROWSER: Need = Need {
    is_missing: || {
        let names = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];
        if names.into_iter().any(on_path) { Vec::new() } else { vec!["chromium"] }
    },
    packages: &["chromium"],
};
const RAILS: Need = Need {
    is_missing: || {
        let libraries = ["-ractive_support", "-ractive_support/cache/redis_cache_store"];
        let works = succeeds(Command::new("ruby").args(libraries).args(["-e", ""]));
        if works { Vec::new() } else { vec!["Ruby with Active Support and redis-rb"] }
    },
    packages: &["ruby-activesupport", "ruby-redis"],
};
const HAPROXY: Need = Need { is_missing: || not_on_path(&["haproxy"]), packages: &["haproxy"] };
const PACKAGE: Need =
    Need { is_missing: || not_on_path(&["dpkg-deb", "systemd-analyze"]), packages: &["dpkg", "systemd"] };
const LINTERS: Need = Need {
    is_missing: || not_on_path(&["eslint", "tsc", "shellcheck"]),
    packages: &["eslint", "node-typescript", "shellcheck"],
};
const COMPOSE: Need = Need {
    is_missing: || {
        let mut missing = not_on_path(&["docker", "nsenter", "iptables-restore"]);
        let version = |program: &str, argument: Option<&str>| {
            succeeds(Command::new(program).args(argument).arg("version"))
        };
        if !version("docker", Some("compose")) && !version("docker-compose", None) {
            missing.push("docker-compose, or docker's plugin compose");
        }
        missing
    },
    packages: &["docker.io", "docker-compose", "iptables", "util-linux"],
};

/// Makes sure that all tools for `suites` are installed. As root on Debian it installs the missing ones; otherwise it fails with the
/// command that installs them. Starts Docker for the suite `compose`. Returns a Python with redis-py.
///
/// # Errors
/// Names what is missing.
pub fn prepare(suites: &[&str]) -> Result<PathBuf> {
    let mut needs = vec![ALWAYS];
    let needs_namespaces =
        is_root() && ["namespaces", "client_failover", "jepsen"].iter().any(|suite| suites.contains(suite));
    needs.extend(needs_namespaces.then_some(NAMESPACES));
    needs.extend(suites.contains(&"client_failover").then_some(HIREDIS));
    needs.extend(suites.contains(&"browser").then_some(BROWSER));
    needs.extend(suites.contains(&"programs").then_some(RAILS));
    needs.extend(suites.contains(&"programs").then_some(HAPROXY));
    needs.extend(suites.contains(&"compose").then_some(COMPOSE));
    needs.extend(suites.contains(&"package").then_some(PACKAGE));
    needs.extend(suites.contains(&"linters").then_some(LINTERS));
    let missing = || needs.iter().flat_map(|need| (need.is_missing)()).collect::<Vec<_>>();
    let packages = || {
        let wanted = needs.iter().filter(|need| !(need.is_missing)().is_empty());
        wanted.flat_map(|need| need.packages).copied().collect::<Vec<_>>().join(" ")
    };
    if !missing().is_empty() {
        let packages = packages();
        let install = format!("apt-get update && apt-get install -y {packages}");
        let may_install = is_root() && on_path("apt-get");
        ensure!(may_install, "missing: {}. As root on Debian or Ubuntu: {install}", missing().join(", "));
        println!("installing {packages}");
        // With this run level, Debian does not start the installed redis-server.
        let install = Command::new("bash")
            .args(["-ec", &install])
            .env("DEBIAN_FRONTEND", "noninteractive")
            .env("RUNLEVEL", "1")
            .stdout(Stdio::null())
            .status()?;
        ensure!(install.success(), "apt-get failed");
        let missing = missing();
        ensure!(missing.is_empty(), "still missing after apt-get: {}", missing.join(", "));
    }
    if suites.contains(&"compose") {
        start_docker()?;
    }
    python_with_redis()
}

/// Whether this process may make network namespaces and file systems.
pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Starts the engine by the machine's service manager, unless it answers already.
fn start_docker() -> Result<()> {
    let answers = || succeeds(Command::new("docker").arg("info"));
    if answers() {
        return Ok(());
    }
    println!("starting Docker");
    let started = succeeds(Command::new("service").args(["docker", "start"]));
    let comes = |_| {
        std::thread::sleep(Duration::from_secs(1));
        answers()
    };
    ensure!(started && (0..30).any(comes), "Docker does not answer, and `service docker start` did not help");
    Ok(())
}

fn not_on_path(programs: &[&'static str]) -> Vec<&'static str> {
    programs.iter().copied().filter(|program| !on_path(program)).collect()
}

/// A virtual environment below `target/` with the pinned clients.
fn python_with_redis() -> Result<PathBuf> {
    let venv = target_dir().join("python");
    let python = venv.join("bin/python");
    let wanted = workspace().join("tests/compat/requirements.txt");
    let stamp = venv.join("requirements.txt");
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    if python.exists() && read(&stamp).is_some() && read(&stamp) == read(&wanted) {
        return Ok(python);
    }
    println!("making a Python environment with redis-py in {}", venv.display());
    let made = Command::new("python3").args(["-m", "venv", "--clear"]).arg(&venv).status()?;
    ensure!(made.success(), "python3 -m venv failed");
    let pip = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r"];
    let installed = Command::new(&python).args(pip).arg(&wanted).status()?;
    ensure!(installed.success(), "pip install -r {} failed", wanted.display());
    std::fs::copy(&wanted, &stamp).context("noting what was installed")?;
    Ok(python)
}

fn on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Directories with root's programs, which not every shell has in its path.
    let more = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(more).any(|dir| dir.join(program).is_file())
}

fn succeeds(command: &mut Command) -> bool {
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}
