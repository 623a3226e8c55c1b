//! Runs servers under Callgrind or DHAT, and parses the profiles.

use std::fs;
use std::io::BufRead;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;

pub(super) const CALLGRIND: &str = "--tool=callgrind --instr-atstart=no --collect-systime=yes --separate-recs=1 \
    --compress-strings=no --callgrind-out-file";
pub(super) const DHAT: &str = "--tool=dhat --mode=copy --num-callers=6 --dhat-out-file";

/// The names of the [`Counts`].
pub(super) const COUNTERS: [&str; 6] =
    ["Instructions", "Allocations", "Wake-ups", "Polls", "System calls", "Clock reads"];
pub(super) type Counts = [f64; COUNTERS.len()];

/// Prefixes of the symbols whose calls are counted.
const ALLOCATE: &[&str] = &["mi_malloc", "mi_zalloc", "mi_realloc"];
const WAKE: &[&str] = &["tokio::runtime::task::waker::wake_by_"];
const POLL: &[&str] = &["tokio::runtime::task::raw::poll"];

/// A script that stands in for the binary, and the directory that receives the profiles.
pub(super) struct Valgrind {
    dir: tempfile::TempDir,
}

impl Valgrind {
    /// `tool` is [`CALLGRIND`] or [`DHAT`]. Only `kvorum server` and `kvorum proxy` are profiled.
    pub(super) fn new(program: &Path, tool: &str) -> Result<Valgrind> {
        let valgrind = Valgrind { dir: tempfile::tempdir_in(crate::harness::workload::disk()?)? };
        let mut binary = fs::read(program)?;
        disable_get_auxv(&mut binary)?;
        let script = format!(
            r#"#!/bin/sh
dir=$(dirname "$0")
[ "$1" = server ] || [ "$1" = proxy ] || exec "$dir/kvorum" "$@"
exec valgrind --quiet --fair-sched=yes --vgdb-prefix="$dir/vgdb" {tool}="$dir/%p" "$dir/kvorum" "$@"
"#
        );
        for (path, content) in
            [(valgrind.dir.path().join("kvorum"), binary), (valgrind.script(), script.into_bytes())]
        {
            fs::write(&path, content)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
        }
        Ok(valgrind)
    }

    pub(super) fn script(&self) -> PathBuf {
        self.dir.path().join("run")
    }

    /// Sends a monitor command to each process, and waits until it has run.
    pub(super) fn control(&self, pids: &[u32], command: &str) -> Result<()> {
        let prefix = format!("--vgdb-prefix={}/vgdb", self.dir.path().display());
        for pid in pids {
            succeed(Command::new("vgdb").args([&prefix, &format!("--pid={pid}"), command]))?;
        }
        Ok(())
    }

    /// Reads a profile: `PID` after the process has exited, or `PID.N` for its Nth dump.
    pub(super) fn profile(&self, name: &str) -> Result<String> {
        fs::read_to_string(self.dir.path().join(name)).context("reading Valgrind's profile")
    }
}

/// Makes `prctl(PR_GET_AUXV)` fail in an x86-64 binary, so that rustix reads `/proc/self/auxv` instead.
///
/// Valgrind 3.19 emulates only that file. The call returns the address of a vDSO that Valgrind has unmapped, and the
/// server crashes when it first reads the clock.
fn disable_get_auxv(binary: &mut [u8]) -> Result<()> {
    const MOV_EDI: u8 = 0xbf;
    const PR_GET_AUXV: [u8; 4] = 0x4155_5856_u32.to_le_bytes();
    let mut offset = 0;
    while offset < binary.len() {
        offset += (&binary[offset..]).skip_until(MOV_EDI)?;
        if binary[offset..].starts_with(&PR_GET_AUXV) {
            binary[offset..][..PR_GET_AUXV.len()].fill(0);
        }
    }
    Ok(())
}

/// Parses a Callgrind profile with uncompressed names.
pub(super) fn counts(profile: &str) -> Result<Counts> {
    let clock_reads = clock_reads(profile)?;
    Ok([
        total(profile, "Ir")?,
        calls(profile, ALLOCATE)?,
        calls(profile, WAKE)?,
        calls(profile, POLL)?,
        total(profile, "sysCount")? - clock_reads,
        clock_reads,
    ])
}

/// Under load, a count of zero means that a function was not recognized.
pub(super) fn check_symbols(counts: &Counts) -> Result<()> {
    for (name, count) in COUNTERS.iter().zip(counts) {
        ensure!(*count > 0.0, "{name} were not counted: the binary needs the symbols of mimalloc and tokio");
    }
    Ok(())
}

fn total(profile: &str, event: &str) -> Result<f64> {
    let fields = |key| {
        let line = profile.lines().find_map(|line| line.strip_prefix(key));
        line.map(str::split_whitespace).with_context(|| format!("the profile lacks `{key}`"))
    };
    let column = fields("events:")?.position(|name| name == event);
    let column = column.with_context(|| format!("the profile lacks the event {event}"))?;
    // Trailing zeros are omitted.
    Ok(fields("totals:")?.nth(column).unwrap_or("0").parse()?)
}

/// Counts the calls of functions with one of these prefixes, except for calls within mimalloc.
fn calls(profile: &str, prefixes: &[&str]) -> Result<f64> {
    let mut is_internal = false;
    let mut is_selected = false;
    let mut sum = 0.0;
    for (key, value) in profile.lines().filter_map(|line| line.split_once('=')) {
        match key {
            "fn" => is_internal = value.trim_start_matches('_').starts_with("mi_"),
            "cfn" => is_selected = prefixes.iter().any(|prefix| value.starts_with(prefix)),
            "calls" if is_selected && !is_internal => {
                sum += value.split(' ').next().unwrap_or_default().parse::<f64>()?;
            }
            _ => {}
        }
    }
    Ok(sum)
}

/// Counts the system calls that read a clock. Without Valgrind, the vDSO answers them in user space.
fn clock_reads(profile: &str) -> Result<f64> {
    let functions = profile.split("\nfn=").skip(1).filter_map(|block| block.split_once('\n'));
    let mut sum = 0.0;
    for (_, body) in functions.filter(|(name, _)| name.contains("clock_gettime")) {
        let mut lines = body.lines();
        while let Some(line) = lines.next() {
            if line.starts_with("calls=") {
                // The next line is the cost of the callee.
                lines.next();
            } else if !line.starts_with(char::is_alphabetic) {
                // The fields are the position, instructions and system calls.
                sum += line.split_whitespace().nth(2).unwrap_or("0").parse::<f64>()?;
            }
        }
    }
    Ok(sum)
}

/// Sums the bytes of all call sites in a DHAT profile.
pub(super) fn copied_bytes(profile: &str) -> Result<f64> {
    let profile: serde_json::Value = serde_json::from_str(profile).context("invalid DHAT profile")?;
    let sites = profile["pps"].as_array().context("the DHAT profile lacks call sites")?;
    let bytes: f64 = sites.iter().filter_map(|site| site["tb"].as_f64()).sum();
    ensure!(bytes > 0.0, "copies were not counted: the binary must link libc dynamically");
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROFILE: &str = "events: Ir sysCount sysTime
fn=worker
cfn=tokio::runtime::task::raw::poll
calls=7 0
0 500
cfn=mi_malloc_aligned
calls=3 0
cfn=mi_realloc
calls=2 0
cfn=mi_free
calls=40 0
fn=mi_malloc_aligned
cfn=mi_malloc
calls=3 0
fn=notify
cfn=tokio::runtime::task::waker::wake_by_val
calls=8 0
fn=init_clock_gettime
cfn=clock_gettime
calls=6 0
0 60 6
fn=clock_gettime
38 50
+2 10 6 1
totals: 900 10 1
";

    #[test]
    fn each_allocation_and_system_call_counts_once() {
        assert_eq!(counts(PROFILE).unwrap(), [900.0, 5.0, 8.0, 7.0, 4.0, 6.0]);
        assert_eq!(total(&PROFILE.replace("900 10 1", "900"), "sysCount").unwrap(), 0.0);
    }

    #[test]
    fn truncated_profiles_and_missing_symbols_are_errors() {
        assert!(counts(PROFILE.split("totals").next().unwrap()).is_err());
        check_symbols(&counts(PROFILE).unwrap()).unwrap();
        let stripped = counts(&PROFILE.replace(POLL[0], "0x1234")).unwrap();
        assert!(check_symbols(&stripped).unwrap_err().to_string().starts_with("Polls"));
    }

    #[test]
    fn only_the_argument_of_prctl_is_patched() {
        let mut binary = *b"VXUA\xbf\xbfVXUA\xbfVX";
        disable_get_auxv(&mut binary).unwrap();
        assert_eq!(&binary, b"VXUA\xbf\xbf\0\0\0\0\xbfVX");
    }

    #[test]
    fn copies_are_summed_and_must_exist() {
        assert_eq!(copied_bytes(r#"{"pps":[{"tb":100,"tbk":2},{"tb":28,"tbk":1}]}"#).unwrap(), 128.0);
        assert!(copied_bytes(r#"{"pps":[]}"#).is_err());
        assert!(copied_bytes(r#"{"pps":["#).is_err());
    }
}
