//! The mark that the peer port requires TLS (`secured.json`). It is a file of its own, so that it outlasts a lost topology and a renewal.

use crate::config::NodeConfig;
use crate::data_dir::atomic_file::write_durably;
use crate::error::StartError;
use kvorum_raft::disk::StdDisk;
use std::io;

const FILE: &str = "secured.json";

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
    match (path.try_exists().map_err(failed)?, &config.peer_tls) {
        (false, _) => {}
        (true, Some(tls)) => tls.require(),
        (true, None) => {
            let why = "the cluster of this server requires TLS between its servers; set cluster-secret-file";
            return Err(failed(io::Error::other(why)));
        }
    }
    Ok(())
}
