//! The program that a measurement runs.

use std::fmt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use kvorum_testkit::os::binary::build;

/// The program to measure.
#[derive(Debug, clap::Args)]
pub(crate) struct Program {
    /// Cargo profile to build the program with
    #[arg(long, default_value = "dist")]
    profile: String,
    /// Measure the binary of the packages: static, with profile-guided optimisation
    #[arg(long, conflicts_with = "bin")]
    pgo: bool,
    /// Use this program instead of building one
    #[arg(long, value_name = "FILE")]
    bin: Option<PathBuf>,
}

/// The argument `--durability`, which must be one of those that a measurement allows.
pub(crate) fn durability(name: &str, allowed: &[&'static str]) -> Result<&'static str> {
    let found = allowed.iter().find(|known| **known == name);
    found.copied().with_context(|| format!("--durability {name} is not {}", allowed.join(" or ")))
}

impl Program {
    /// Returns the program; builds it unless one was given.
    pub(crate) fn get(&self) -> Result<PathBuf> {
        match &self.bin {
            Some(program) => program.canonicalize().with_context(|| format!("{}", program.display())),
            None if self.pgo => kvorum_xtask::pgo::build(&self.profile, None),
            None => build(&self.profile),
        }
    }

    /// The program's description for documents, with the commit of this working tree. The commit of a given program is unknown, and
    /// its directory does not matter.
    pub(crate) fn at_commit(&self, commit: &str) -> String {
        match &self.bin {
            Some(program) => {
                let name = program.file_name().unwrap_or(program.as_os_str());
                format!("program `{}` as given, measured by commit {commit}", name.display())
            }
            None => format!("commit {commit}, {self}"),
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.bin {
            Some(program) => write!(f, "program {}", program.display()),
            None if self.pgo => write!(f, "profile {} with PGO", self.profile),
            None => write!(f, "profile {}", self.profile),
        }
    }
}
