//! What a caller without the cluster secret says about itself, in the headers of each gRPC request.

use kvorum_raft::Connector;
use kvorum_tls::PeerTls;
use std::fmt;
use std::sync::Arc;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

pub(crate) const SERVER_HEADER: &str = "kvorum-server";
const USER_HEADER: &str = "kvorum-user-bin";
const PASSWORD_HEADER: &str = "kvorum-password-bin";

/// The credentials for a peer port.
#[derive(Clone, Debug, Default)]
pub struct AdminCredentials {
    /// The cluster secret, or a peer certificate.
    pub tls: Option<Arc<PeerTls>>,
    /// What counts at a port without TLS.
    pub proof: Proof,
}

/// What entitles a caller without TLS to administer a cluster that has a password.
#[derive(Clone, Debug, Default)]
pub enum Proof {
    /// Nothing.
    #[default]
    Anonymous,
    /// The caller is a server, or has started the servers. This counts only if it runs as their user.
    Server,
    /// The password of an administrator.
    Login(Login),
}

/// An ACL user and its password.
#[derive(Clone)]
pub struct Login {
    /// `None` for the `default` user.
    pub user: Option<Vec<u8>>,
    /// The password.
    pub password: Vec<u8>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").finish_non_exhaustive()
    }
}

impl Proof {
    pub(crate) fn read(headers: &MetadataMap) -> Proof {
        let bytes = |name: &str| Some(headers.get_bin(name)?.to_bytes().ok()?.to_vec());
        match bytes(PASSWORD_HEADER) {
            Some(password) => Proof::Login(Login { user: bytes(USER_HEADER), password }),
            None if headers.contains_key(SERVER_HEADER) => Proof::Server,
            None => Proof::Anonymous,
        }
    }
}

/// Adds a proof to the requests of one channel.
#[derive(Clone)]
pub(crate) struct Prover {
    pub(crate) proof: Proof,
    pub(crate) connector: Connector,
}

impl Interceptor for Prover {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let headers = request.metadata_mut();
        match &self.proof {
            Proof::Server => _ = headers.insert(SERVER_HEADER, MetadataValue::from_static("1")),
            // Another machine accepts no password, and the network could read it.
            Proof::Login(Login { user, password }) if !self.connector.has_left_machine() => {
                headers.insert_bin(PASSWORD_HEADER, MetadataValue::from_bytes(password));
                if let Some(user) = user {
                    headers.insert_bin(USER_HEADER, MetadataValue::from_bytes(user));
                }
            }
            Proof::Login(_) | Proof::Anonymous => {}
        }
        Ok(request)
    }
}
