//! Asks a user at a terminal before a risky change.

use std::io::{BufRead, IsTerminal, Read, stderr, stdin, stdout};

use anyhow::{Context, Result, ensure};

const MAX_ANSWER_BYTES: u64 = 1024;

/// Whether there is a user to ask.
pub(super) fn is_interactive() -> bool {
    stdin().is_terminal() && stdout().is_terminal() && stderr().is_terminal()
}

/// Fails unless the user agrees.
pub(super) fn confirm(question: &str) -> Result<()> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    stdin().lock().take(MAX_ANSWER_BYTES).read_line(&mut answer).context("reading the answer")?;
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "cancelled; no changes made");
    Ok(())
}
