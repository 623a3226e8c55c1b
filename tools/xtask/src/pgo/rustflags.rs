//! Adds a compiler flag without losing those of the user.
//!
//! Cargo takes rustflags from only one of several variables and configuration keys, and no stable command prints the
//! result. Build scripts receive it, so an otherwise empty package reports it.

use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::cargo::{self, output};

const PROBE: [(&str, &str); 3] = [
    ("Cargo.toml", "package = { name = 'probe', edition = '2024' }\nlib.path = 'lib.rs'\n[workspace]\n"),
    ("lib.rs", "//! Empty.\n"),
    (
        "build.rs",
        r#"fn main() { std::fs::write("flags", std::env::var("CARGO_ENCODED_RUSTFLAGS").unwrap()).unwrap() }"#,
    ),
];

/// The rustflags that apply in `workspace`, followed by `flag`, as a value for `CARGO_ENCODED_RUSTFLAGS`.
pub(super) fn extended(workspace: &Path, scratch: &Path, flag: &str) -> Result<String> {
    fs::create_dir_all(scratch)?;
    for (name, text) in PROBE {
        fs::write(scratch.join(name), text)?;
    }
    let mut check = cargo::command(&["check", "--target=host-tuple", "--manifest-path"]);
    check.arg(scratch.join("Cargo.toml")).arg("--target-dir").arg(scratch.join("target"));
    output(check.current_dir(workspace))?;
    let flags = fs::read_to_string(scratch.join("flags"))?;
    fs::remove_dir_all(scratch)?;
    Ok(if flags.is_empty() { flag.to_owned() } else { format!("{flags}\x1f{flag}") })
}
