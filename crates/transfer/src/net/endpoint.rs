//! Finds a data port behind a cluster-mode endpoint or proxy, which hides the shards that a transfer works on.

use kvorum_resp::client::ErrorCode;

use super::access::{Access, Address};
use super::connection::Connection;
use crate::error::{Error, Result, ServerError};

/// Fails while the server does not serve. A cluster that its standby has replaced can still be read.
pub(crate) fn check(mut connection: Connection, access: &Access) -> Result<Connection> {
    let Err(error) = connection.call(&["PING"]) else { return Ok(connection) };
    match error.code() {
        Some(ErrorCode::MasterDown) => Ok(connection),
        Some(ErrorCode::Loading | ErrorCode::ClusterDown) => {
            // A server without a cluster is not worth waiting for.
            if let Err(no_cluster @ Error::NoCluster(_)) = bypass(connection, access) {
                return Err(no_cluster);
            }
            Err(error)
        }
        _ => Err(error),
    }
}

/// Replaces a connection to an endpoint with one to a base port, in cluster mode or if a standby has replaced the cluster.
/// Any other is returned as it is.
pub(crate) fn bypass(mut connection: Connection, access: &Access) -> Result<Connection> {
    let info =
        connection.call_if_allowed(&["INFO", "cluster"])?.map(|reply| reply.text()).unwrap_or_default();
    if !info.lines().any(|line| line == "kvorum_mode:cluster" || base_port(line).is_some()) {
        return Ok(connection);
    }
    let cluster_id = connection.info("server", "kvorum_cluster_id")?;
    if cluster_id.as_deref() == Some("") {
        return Err(Error::NoCluster(connection.address));
    }
    let open = |server: Address| -> Result<Connection> {
        let mut direct = Connection::open(&server, access)?;
        // Behind NAT or a tunnel, an announced address can lead to an unrelated server.
        if direct.info("server", "kvorum_cluster_id")? != cluster_id {
            return Err(ServerError::OtherCluster(server).into());
        }
        Ok(direct)
    };
    let mut cause = Error::from(ServerError::ClusterEndpoint(connection.address.clone()));
    for server in info.lines().filter_map(base_port) {
        match open(server) {
            Ok(direct) => return Ok(direct),
            Err(error) => cause = error,
        }
    }
    Err(Error::BehindEndpoint { endpoint: connection.address, cause: cause.into() })
}

/// Parses `kvorum_server1:host=db1,port=7100`.
fn base_port(line: &str) -> Option<Address> {
    let (_, fields) = line.strip_prefix("kvorum_server")?.split_once(":host=")?;
    let (host, port) = fields.split_once(",port=")?;
    Some(Address { host: host.to_owned(), port: port.parse().ok()? })
}
