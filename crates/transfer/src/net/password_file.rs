//! A password that changes during a transfer, such as a Microsoft Entra token.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::access::Secret;
use crate::error::{Context, FileError, Result};

const MAX_BYTES: usize = 16 << 10;
const READ_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct PasswordFile {
    path: PathBuf,
    last_read: Mutex<(Instant, Secret)>,
}

impl PasswordFile {
    pub(super) fn open(path: &Path) -> Result<PasswordFile> {
        let password = read(path).in_file(path)?;
        Ok(PasswordFile { path: path.to_owned(), last_read: Mutex::new((Instant::now(), password)) })
    }

    /// Keeps the last password while the file is missing or empty, as it is during a shell's redirection.
    pub(super) fn current(&self) -> Secret {
        let (read_at, password) = &mut *self.last_read.lock();
        if read_at.elapsed() >= READ_INTERVAL {
            *read_at = Instant::now();
            // Opening a pipe again could block.
            if self.path.is_file()
                && let Ok(newer) = read(&self.path)
            {
                *password = newer;
            }
        }
        password.clone()
    }
}

fn read(path: &Path) -> Result<Secret> {
    let mut content = Vec::new();
    File::open(path)?.take(4 * MAX_BYTES as u64).read_to_end(&mut content)?;
    let text = kvorum_tls::text::decode(&content).map_err(std::io::Error::other)?;
    let line = text.split(['\r', '\n']).next().filter(|line| (1..=MAX_BYTES).contains(&line.len()));
    Ok(Secret(line.ok_or(FileError::NoPassword)?.to_owned()))
}
