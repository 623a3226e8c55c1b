//! The licence texts that must accompany the program: its own, and those of the libraries in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cargo::{self, output, workspace};

const PREFACE: &str = "\
Kvorum is under the MIT licence or the Apache License 2.0, as you prefer. Parts of it derive from Lua and Redis,
and are also under their licences.

On Linux, the program is linked statically with the GNU C Library, which is under the GNU Lesser General Public License
2.1 or later. `cargo xtask package` and `cargo xtask nuget` in Kvorum's source link it with another version of that library.

It also contains Rust's standard library and these libraries. The licence texts follow the list.

";

const MIT: &str = include_str!("../../../../LICENSE-MIT");
const LGPL: &str = include_str!("../../../../deploy/package/licences/LGPL-2.1");
const UNICODE: &str = include_str!("../../../../deploy/package/licences/Unicode-3.0");

/// The whole file. A text that several libraries share appears once.
///
/// # Errors
/// When cargo fails, or no licence text is known for a library.
pub fn text() -> Result<String> {
    of("kvorum", &["host-tuple"])
}

/// Like [`text`], for the binaries of a package on these platforms.
pub(super) fn of(package: &str, platforms: &[&str]) -> Result<String> {
    let mut tree = cargo::command(&[
        "tree",
        "--locked",
        "--package",
        package,
        "--edges=normal,no-proc-macro",
        "--prefix=none",
    ]);
    let tree = output(tree.args(platforms.iter().map(|platform| format!("--target={platform}"))))?;
    let linked: BTreeSet<&str> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();

    let mut file = PREFACE.to_owned();
    let mut owners: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let metadata = cargo::metadata_for(platforms)?;
    for package in metadata["packages"].as_array().context("packages")? {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        // The lines of the workspace's own crates end with their paths, and so do not match.
        let title = format!("{} v{}", field("name"), field("version"));
        if linked.contains(title.as_str()) {
            writeln!(file, "  {title}: {}", field("license"))?;
            let folder = Path::new(field("manifest_path")).parent().context("a folder")?;
            let mut texts = licence_texts(folder)?;
            // This crate is part of mimalloc, whose licence is in a subfolder.
            if texts.is_empty() && field("name") != "libmimalloc-sys" {
                texts.insert(notice_from_manifest(package)?);
            }
            add_nested_texts(folder, &mut texts)?;
            for text in texts {
                owners.entry(text).or_default().push(field("name"));
            }
        }
    }
    owners.entry(mit_licence("The Rust Project Contributors")).or_default().push("Rust standard library");
    owners.entry(UNICODE.to_owned()).or_default().push("Unicode data in the Rust standard library");
    owners.entry(LGPL.to_owned()).or_default().push("GNU C Library");
    let own = licence_texts(workspace())?.into_iter().map(|text| (text, vec!["Kvorum"]));
    for (text, names) in own.chain(owners) {
        write!(file, "\n======== {}\n\n{text}", names.join(", "))?;
    }
    Ok(file)
}

/// The notice of a crate that is published without a licence file.
fn notice_from_manifest(package: &Value) -> Result<String> {
    let authors: Vec<&str> =
        package["authors"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let licence = package["license"].as_str().unwrap_or_default();
    let offers_mit = licence.split('/').flat_map(|part| part.split(" OR ")).any(|choice| choice == "MIT");
    ensure!(offers_mit && !authors.is_empty(), "no licence text is known for {}", package["name"]);
    Ok(mit_licence(&authors.join(", ")))
}

fn mit_licence(holders: &str) -> String {
    let terms = MIT.find("Permission").expect("the MIT licence begins with this word");
    format!("Copyright (c) {holders}\n\n{}", &MIT[terms..])
}

/// Adds the licences of the code that a crate bundles, such as mimalloc.
fn add_nested_texts(folder: &Path, texts: &mut BTreeSet<String>) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            texts.extend(licence_texts(&entry.path())?);
            add_nested_texts(&entry.path(), texts)?;
        }
    }
    Ok(())
}

fn licence_texts(folder: &Path) -> Result<BTreeSet<String>> {
    let mut texts = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        let is_licence =
            ["LICENSE", "LICENCE", "COPYING", "NOTICE"].iter().any(|word| name.starts_with(word));
        if is_licence && entry.path().is_file() {
            texts.insert(String::from_utf8_lossy(&fs::read(entry.path())?).into_owned());
        }
    }
    Ok(texts)
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_linked_library_has_a_licence_text() {
        let text = super::text().unwrap();
        let (_, mimalloc) = text.split_once("======== libmimalloc-sys").unwrap();
        assert!(mimalloc.lines().take(8).any(|line| line.contains("Microsoft")));
    }
}
