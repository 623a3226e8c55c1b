//! Reads the password from `requirepass-file`.

use crate::error::ConfigError;
use crate::settings::Config;
use crate::values::Password;
use std::io::{BufRead, BufReader, Read};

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
        let mut line = Vec::new();
        let file = std::fs::File::open(path).map(|file| BufReader::new(file.take(PASSWORD_BYTES as u64 + 2)));
        file.and_then(|mut file| file.read_until(b'\n', &mut line))
            .map_err(|error| refuse(error.to_string()))?;
        let line = line.strip_suffix(b"\n").unwrap_or(&line);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
        if !(1..=PASSWORD_BYTES).contains(&line.len()) {
            return Err(refuse(format!("the first line must be 1 to {PASSWORD_BYTES} bytes long")));
        }
        if !self.requirepass.is_empty() && self.requirepass.reveal() != line {
            return Err(refuse("requirepass is set to a different password".to_owned()));
        }
        self.requirepass = Password::from(line);
        Ok(())
    }
}
