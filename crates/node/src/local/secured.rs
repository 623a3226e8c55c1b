//! The mark that the peer port requires TLS (`secured.json`). It is a file of its own, so that it outlasts a lost topology and a renewal.

use crate::data_dir::atomic_file::write_durably;
use crate::local::config::NodeConfig;
use crate::local::error::StartError;
use kvorum_raft::disk::{Disk, StdDisk};
use std::io;
use std::path::Path;

const FILE: &str = "secured.json";

/// Exists from the offline creation of a cluster until the server's first start.
const FIRST_START_FILE: &str = "first-start.json";

/// Makes the first start require TLS if the server has credentials then. They may come from flags or variables
/// that the command which writes the directory does not see.
pub(crate) fn mark_at_first_start(dir: &Path) -> io::Result<()> {
    write_durably(&StdDisk, &dir.join(FIRST_START_FILE), br#"{"format":1}"#)
}

fn finish_first_start(config: &NodeConfig) -> io::Result<()> {
    let path = config.dir.join(FIRST_START_FILE);
    if !path.try_exists()? {
        return Ok(());
    }
    if config.peer_tls.is_some() {
        mark(config)?;
    }
    StdDisk.remove(&path)?;
    StdDisk.sync_dir(&config.dir)
}

/// Requires TLS from now on, also after a restart.
pub(crate) fn mark(config: &NodeConfig) -> io::Result<()> {
    let tls =
        config.peer_tls.as_ref().ok_or_else(|| io::Error::other("this server has no cluster secret"))?;
    write_durably(&StdDisk, &config.dir.join(FILE), br#"{"format":1}"#)?;
    tls.require();
    Ok(())
}

/// Requires TLS if the directory has the mark, whatever its content. Fails when the server has no credentials then.
pub(crate) fn enforce(config: &NodeConfig) -> Result<(), StartError> {
    let path = config.dir.join(FILE);
    let failed = |source| StartError::Io { what: path.display().to_string(), source };
    finish_first_start(config).map_err(failed)?;
    match (path.try_exists().map_err(failed)?, &config.peer_tls) {
        (false, _) => {}
        (true, Some(tls)) => tls.require(),
        (true, None) => {
            let why = "this cluster requires TLS between its servers; set cluster-secret-file";
            return Err(failed(io::Error::other(why)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A secret that is added later is rolled out server by server, so it must not be required at once.
    #[test]
    fn a_first_start_without_credentials_leaves_no_mark() {
        let dir = tempfile::tempdir().unwrap();
        mark_at_first_start(dir.path()).unwrap();
        enforce(&NodeConfig::new(dir.path().to_owned(), "127.0.0.1", 7000)).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
