//! Reads the password from `requirepass-file`.

use super::whitespace_warning;
use crate::error::ConfigError;
use crate::settings::Config;
use crate::values::Password;
use kvorum_tls::text;
use std::io::{self, BufRead, BufReader, Read};

/// Most bytes of a password in a file.
const PASSWORD_BYTES: usize = 4096;

impl Config {
    /// Takes the password from `requirepass-file`, if there is one. A file without a password is an error, so that none is off by mistake.
    ///
    /// # Errors
    /// When the file cannot be read, has no password, or contradicts `requirepass`.
    pub fn read_password(&mut self) -> Result<(), ConfigError> {
        let path = &self.requirepass_file;
        let refuse = |why: String| ConfigError(format!("requirepass-file: {path}: {why}"));
        if path.is_empty() {
            return Ok(());
        }
        let content = read_start(path).map_err(|error| refuse(error.to_string()))?;
        let content = text::decode(&content).map_err(|error| refuse(error.to_string()))?;
        let mut lines = content.lines();
        let line = lines.next().unwrap_or_default().trim_end_matches('\r').as_bytes();
        if !(1..=PASSWORD_BYTES).contains(&line.len()) {
            return Err(refuse(format!("the first line must be 1 to {PASSWORD_BYTES} bytes long")));
        }
        if !self.requirepass.is_empty() && self.requirepass.reveal() != line {
            return Err(refuse("requirepass is set to a different password".to_owned()));
        }
        if let Some(warning) = whitespace_warning(line) {
            self.warnings.push(format!("requirepass-file: {path}: {warning}"));
        }
        if lines.any(|line| !line.trim_ascii().is_empty()) {
            self.warnings.push(format!(
                "requirepass-file: {path}: the first line is the password; other lines are ignored"
            ));
        }
        self.requirepass = Password::from(line);
        Ok(())
    }
}

/// The first line of the file and some of the following text.
fn read_start(path: &str) -> io::Result<Vec<u8>> {
    const LIMIT: usize = 4 * PASSWORD_BYTES;
    let mut file = BufReader::with_capacity(LIMIT, std::fs::File::open(path)?.take(LIMIT as u64));
    let mut content = Vec::new();
    // The file may be a pipe that stays open.
    file.read_until(b'\n', &mut content)?;
    content.extend(file.buffer());
    Ok(content)
}
