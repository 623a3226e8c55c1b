//! The errors of a caller that may not use the peer port. Operators read these messages.

use std::net::SocketAddr;

/// Why the peer port rejects a connection or a request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Denial {
    #[error(
        "without a cluster secret, the peer port serves only its own machine; run the command there, or set \
         cluster-secret-file on all servers and pass --cluster-secret-file"
    )]
    OtherMachine,
    #[error(
        "the process at {0} is not known to run as this server's user; without a cluster secret, all servers must \
         run as one user, so set cluster-secret-file on all of them"
    )]
    OtherUser(SocketAddr),
    #[error(
        "the cluster has a password: set KVORUM_REQUIREPASS to it, or pass --user and --pass of an administrator, \
         or --cluster-secret-file"
    )]
    NoPassword,
    #[error("wrong password, or the user may not run ACL SETUSER and so is no administrator")]
    WrongPassword,
    #[error(
        "the server does not know the cluster's users yet; try again, or run the command as the server's user"
    )]
    UnknownUsers,
}
