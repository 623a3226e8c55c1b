//! Checks the licences and the sources of all dependencies.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cargo;

/// Licences under which a program with Kvorum's own may be shipped, with nothing more than their notices.
const PERMITTED: [&str; 9] = [
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];

/// The one source of packages outside the workspace.
const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Fails when a package that is built on this platform has another licence or source.
pub(crate) fn check() -> Result<()> {
    let metadata = cargo::metadata()?;
    let (packages, own) = (
        metadata["packages"].as_array().context("packages")?,
        metadata["workspace_members"].as_array().context("members")?,
    );
    let foreign: Vec<&Value> = packages.iter().filter(|package| !own.contains(&package["id"])).collect();
    let objections: Vec<String> = foreign.iter().copied().filter_map(objection).collect();
    println!("licences and sources: {} packages", foreign.len());
    ensure!(objections.is_empty() && !foreign.is_empty(), "{}", objections.join("\n"));
    Ok(())
}

fn objection(package: &Value) -> Option<String> {
    let licence = package["license"]
        .as_str()
        .and_then(|text| spdx::Expression::parse_mode(text, spdx::ParseMode::LAX).ok());
    let is_permitted =
        |term: &spdx::LicenseReq| term.license.id().is_some_and(|id| PERMITTED.contains(&id.name));
    if package["source"] != CRATES_IO {
        Some(format!("{} comes from {}", package["name"], package["source"]))
    } else if !licence.is_some_and(|licence| licence.evaluate(is_permitted)) {
        Some(format!("{} has the licence {}", package["name"], package["license"]))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permitted_licences_from_the_registry_pass() {
        let passes = |licence: Value, source: &str| {
            objection(&serde_json::json!({"license": licence, "source": source})).is_none()
        };
        for licence in ["MIT", "MIT/Apache-2.0", "GPL-3.0-only OR MIT", "(MIT OR Apache-2.0) AND Unicode-3.0"]
        {
            assert!(passes(licence.into(), CRATES_IO), "{licence}");
        }
        for licence in ["GPL-3.0-only".into(), "MIT AND SSPL-1.0".into(), "our own".into(), Value::Null] {
            assert!(!passes(licence.clone(), CRATES_IO), "{licence}");
        }
        assert!(!passes("MIT".into(), "git+https://example.invalid/fork"));
    }
}
