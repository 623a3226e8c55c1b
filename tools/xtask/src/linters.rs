//! Lints Python, JavaScript, shell and workflow files, and checks the types of those that are not tests. `.ci/older-files` lists the files that are exempt.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::cargo::{in_workspace, target_dir, workspace};
use crate::cpu;
use crate::tools::{self, Tool};

/// What [`run`] needs.
pub(crate) const TOOLS: [Tool; 3] = [Tool::Python, Tool::Linters, Tool::Actionlint];

/// A program that checks files.
struct Linter {
    program: &'static str,
    arguments: &'static [&'static str],
    extension: &'static str,
    /// It checks types, which tests need not have.
    is_for_types: bool,
    /// A file that it has to refuse, and one that it has to accept.
    samples: [&'static str; 2],
}

const LINTERS: [Linter; 6] = [
    Linter {
        program: "ruff",
        arguments: &["check", "--no-cache", "--select=E4,E7,E9,F,B"],
        extension: "py",
        is_for_types: false,
        samples: ["import os\n", "print(1)\n"],
    },
    Linter {
        program: "mypy",
        arguments: &["--strict", "--ignore-missing-imports", "--cache-dir=target/mypy"],
        extension: "py",
        is_for_types: true,
        samples: ["def f(n):\n    return n\n", "def f(n: int) -> int:\n    return n\n"],
    },
    Linter {
        program: "eslint",
        arguments: &["--no-eslintrc", "--no-ignore", "--config=.ci/eslintrc.json"],
        extension: "js",
        is_for_types: false,
        samples: ["unknown();\n", "console.log(1);\n"],
    },
    Linter {
        program: "tsc",
        arguments: &[
            "--allowJs",
            "--checkJs",
            "--noEmit",
            "--strict",
            "--target",
            "es2020",
            "--module",
            "es2020",
        ],
        extension: "js",
        is_for_types: true,
        samples: ["export const f = (n) => n;\n", "/** @param {number} n */\nexport const f = (n) => n;\n"],
    },
    Linter {
        program: "shellcheck",
        arguments: &[],
        extension: "sh",
        is_for_types: false,
        samples: ["#!/bin/sh\necho $1\n", "#!/bin/sh\necho \"$1\"\n"],
    },
    Linter {
        program: "actionlint",
        arguments: &[],
        extension: "yml",
        is_for_types: false,
        samples: [
            "on: push\njobs: {a: {steps: [run: ls]}}\n",
            "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [run: ls]}}\n",
        ],
    },
];

impl Linter {
    /// `python` is the environment that has the linters of Python.
    fn command(&self, python: &Path) -> Command {
        let program = if self.extension == "py" {
            python.with_file_name(self.program)
        } else {
            tools::find(self.program).unwrap_or_else(|| self.program.into())
        };
        let mut command = in_workspace(program.as_os_str());
        // Debian's eslint finds its libraries there, also under another Node.js.
        command.args(self.arguments).env("NODE_PATH", "/usr/share/nodejs:/usr/lib/nodejs");
        command
    }

    /// Makes sure that the installed version and its arguments still find faults.
    fn try_samples(&self, python: &Path) -> Result<()> {
        for (text, is_good) in self.samples.into_iter().zip([false, true]) {
            let file = target_dir().join(format!("lint_sample_{is_good}.{}", self.extension));
            std::fs::write(&file, text)?;
            let child = self.command(python).arg(&file).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
            let output = cpu::wait_with_output(child.context(self.program)?)?;
            let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            ensure!(output.status.success() == is_good, "{} is wrong about {text:?}: {said}", self.program);
        }
        Ok(())
    }

    fn takes(&self, file: &Path) -> bool {
        let is_test = file.iter().any(|part| part == "tests");
        let is_shell = || {
            let text = std::fs::read_to_string(workspace().join(file)).unwrap_or_default();
            text.lines().next().is_some_and(|line| line.starts_with("#!") && line.ends_with("sh"))
        };
        let is_its = file
            .extension()
            .map_or_else(|| self.extension == "sh" && is_shell(), |found| found == self.extension);
        let is_other_yaml = self.extension == "yml" && !file.starts_with(".github/workflows");
        is_its && !is_other_yaml && !(self.is_for_types && is_test)
    }
}

/// Runs all linters and the tests of the alert rules, and fails when one of them has found something.
pub(crate) fn run(python: &Path) -> Result<()> {
    let older = std::fs::read_to_string(workspace().join(".ci/older-files"))?;
    let mut new = files()?;
    new.retain(|file| !older.lines().any(|line| file == Path::new(line)));
    let mut failed = Vec::new();
    for linter in &LINTERS {
        linter.try_samples(python)?;
        let files: Vec<_> = new.iter().filter(|file| linter.takes(file)).collect();
        println!("{}: {} files", linter.program, files.len());
        if !files.is_empty() && !cpu::wait(&mut linter.command(python).args(files).spawn()?)?.success() {
            failed.push(linter.program);
        }
    }
    let alert_tests = ["test", "rules", "deploy/prometheus/alerts.test.yml"];
    if !cpu::wait(&mut in_workspace("promtool".as_ref()).args(alert_tests).spawn()?)?.success() {
        failed.push("promtool");
    }
    ensure!(failed.is_empty(), "see the findings of {}", failed.join(", "));
    Ok(())
}

/// All files of the workspace, without build results. A copy of the source may have no git history.
fn files() -> Result<Vec<PathBuf>> {
    let (mut folders, mut files) = (vec![workspace().to_owned()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder)? {
            let entry = entry?;
            let path = entry.path();
            if !entry.file_type()?.is_dir() {
                files.push(path.strip_prefix(workspace())?.to_owned());
            } else if !path.ends_with(".git") && !path.ends_with("target") && path != target_dir() {
                folders.push(path);
            }
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_linted_and_only_source_is_type_checked() {
        let linters = |file: &str| -> Vec<_> {
            LINTERS.iter().filter(|linter| linter.takes(file.as_ref())).map(|linter| linter.program).collect()
        };
        assert_eq!(linters("examples/new.py"), ["ruff", "mypy"]);
        assert_eq!(linters("tests/compat/new.py"), ["ruff"]);
        assert_eq!(linters("crates/monitoring/assets/new.js"), ["eslint", "tsc"]);
        assert_eq!(linters(".ci/run"), ["shellcheck"]);
        assert_eq!(linters(".github/workflows/ci.yml"), ["actionlint"]);
        assert!(linters("tests/chaos/five.yml").is_empty());
        assert!(linters("LICENSE-MIT").is_empty());
    }
}
