//! Keeps platform calls out of the other crates of the product, including their tests and examples.

use std::io;
use std::path::{Path, PathBuf};

/// This crate, and the tools that are not part of the product.
const EXEMPT: [&str; 4] = ["platform", "bench", "testkit", "xtask"];
const FORBIDDEN_DEPENDENCIES: [&str; 4] = ["libc", "nix", "rustix", "windows-sys"];
const FORBIDDEN_CODE: [&str; 11] = [
    "(unix)",
    "(windows)",
    "os::windows",
    "\"/proc",
    "\"/sys/",
    "target_os",
    "target_env",
    "target_vendor",
    "os::linux",
    "os::macos",
    "os::darwin",
];

fn is_platform_specific(file: &Path, line: &str) -> bool {
    if file.ends_with("Cargo.toml") {
        let key = line.split(['=', '#']).next().unwrap_or_default();
        return key.split(['.', ' ', ']']).any(|word| FORBIDDEN_DEPENDENCIES.contains(&word));
    }
    FORBIDDEN_CODE.iter().any(|code| line.contains(code))
}

fn collect_sources(path: PathBuf, sources: &mut Vec<PathBuf>) -> io::Result<()> {
    if path.is_dir() {
        for entry in path.read_dir()? {
            collect_sources(entry?.path(), sources)?;
        }
    } else if path.ends_with("Cargo.toml") || path.extension().is_some_and(|extension| extension == "rs") {
        sources.push(path);
    }
    Ok(())
}

/// The platform-specific lines of a crate, each with its location.
fn platform_lines(dir: PathBuf) -> io::Result<Vec<String>> {
    let mut sources = Vec::new();
    collect_sources(dir, &mut sources)?;
    let mut found = Vec::new();
    for file in sources {
        for (number, line) in (1..).zip(std::fs::read_to_string(&file)?.lines()) {
            if is_platform_specific(&file, line) {
                found.push(format!("{}:{number}: {}", file.display(), line.trim()));
            }
        }
    }
    Ok(found)
}

#[test]
fn other_crates_make_no_platform_calls() -> io::Result<()> {
    let mut found = Vec::new();
    for entry in Path::new(env!("CARGO_MANIFEST_DIR")).join("..").read_dir()? {
        let dir = entry?.path();
        if !EXEMPT.iter().any(|name| dir.ends_with(name)) {
            found.extend(platform_lines(dir)?);
        }
    }
    assert!(found.is_empty(), "move this to kvorum-platform:\n{}", found.join("\n"));
    Ok(())
}

#[test]
fn the_check_finds_the_calls_of_this_crate() -> io::Result<()> {
    let found = platform_lines(env!("CARGO_MANIFEST_DIR").into())?;
    for expected in ["libc.workspace", "rustix =", "meminfo", "#[cfg("] {
        assert!(found.iter().any(|line| line.contains(expected)), "{expected}");
    }
    Ok(())
}

/// Only the full suite builds for Windows, so this finds the usual mistake earlier.
#[test]
fn the_crates_of_the_proxy_use_nothing_that_only_unix_has() -> io::Result<()> {
    const UNIX_ONLY: [&str; 5] = ["os::unix", "os::fd", "signal::unix", "tokio::net::Unix", "std::os::{"];
    let mut sources = Vec::new();
    for name in ["config", "connection", "daemon", "endpoint", "proxy", "resp", "tls"] {
        collect_sources(
            Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name).join("src"),
            &mut sources,
        )?;
    }
    for file in sources.iter().filter(|file| !file.iter().any(|part| part == "tests" || part == "tests.rs")) {
        let text = std::fs::read_to_string(file)?;
        let product = text.split("mod tests {").next().unwrap_or_default();
        let found = UNIX_ONLY.iter().find(|code| product.contains(*code));
        assert_eq!(found, None, "{} must get this from kvorum-platform", file.display());
    }
    Ok(())
}
