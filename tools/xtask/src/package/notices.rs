//! The licence texts that must accompany the program: its own, and those of the libraries in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::cargo::{self, output, workspace};

const PREFACE: &str = "\
Kvorum is under the MIT licence or the Apache License 2.0, as you prefer.

The program is linked statically with the GNU C Library, which is under the GNU Lesser General Public License 2.1
or later. `cargo xtask package` in Kvorum's source links it with another version of that library.

It also contains these Rust libraries. The licence texts follow the list.

";

/// The whole file. A text that several libraries share appears once.
pub(super) fn text() -> Result<String> {
    let tree = ["tree", "--locked", "--package=kvorum", "--edges=normal,no-proc-macro", "--prefix=none"];
    let tree = output(&mut cargo::command(&tree))?;
    let linked: BTreeSet<&str> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();

    let mut file = PREFACE.to_owned();
    let mut owners: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let metadata = cargo::metadata()?;
    for package in metadata["packages"].as_array().context("packages")? {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        // The lines of the workspace's own crates end with their paths, and so do not match.
        let title = format!("{} v{}", field("name"), field("version"));
        if linked.contains(title.as_str()) {
            writeln!(file, "  {title}: {}", field("license"))?;
            for text in licence_texts(Path::new(field("manifest_path")).parent().context("a folder")?)? {
                owners.entry(text).or_default().push(field("name"));
            }
        }
    }
    let own = licence_texts(workspace())?.into_iter().map(|text| (text, vec!["Kvorum"]));
    for (text, names) in own.chain(owners) {
        write!(file, "\n======== {}\n\n{text}", names.join(", "))?;
    }
    Ok(file)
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
