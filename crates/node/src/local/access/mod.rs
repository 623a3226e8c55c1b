//! Who may use the peer port without TLS. With the cluster secret, a caller may do everything.
//!
//! Contract, from feature level 5:
//! - Without a secret, a cluster is the servers that one user runs on one machine ([`members`]). Other machines
//!   learn only a server's description.
//! - Once clients need a password, servers exchange data only with processes of their own user. That needs no
//!   stored credential, so a server that lost its disk or missed a new password is still accepted.
//! - Administrative requests then need the password of an administrator ([`Proof`]).
//!
//! A server without a cluster has no data, and may have lost its disk in a cluster of 0.4. So it lets other
//! machines take it in.

pub(crate) mod members;
#[cfg(test)]
mod tests;

use crate::control::Denial;
use crate::control::proof::{Login, Proof};
use crate::local::LocalServer;
use crate::local::views::Views;
use futures::future::BoxFuture;
use kvorum_cluster::{BASE_LEVEL, Feature, FeatureLevel};
use kvorum_platform::{net, process};
use kvorum_raft::{Ends, GrpcCaller, PlaintextGuard};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

const ROOT: u32 = 0;

/// The cluster's users, which a higher layer knows.
pub trait Administrators: Send + Sync {
    /// Whether administration needs a password; `None` while the users are unknown.
    fn need_password(&self) -> Option<bool>;

    /// Checks that a login is that of an administrator.
    ///
    /// # Errors
    /// How long the answer to this failure has to wait.
    fn check(&self, login: &Login, from: SocketAddr) -> Result<(), Duration>;
}

/// What a caller wants to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// Read the server's description, which has no data.
    Describe,
    /// Take this server into a cluster, or exchange its data.
    Replicate,
    /// Anything else.
    Administer,
}

/// The feature level of this server's cluster, if it is known.
type ReadLevel = Box<dyn Fn() -> Option<u16> + Send + Sync>;

/// Decides about the connections of one server.
#[derive(Default)]
pub struct PeerAccess {
    /// Empty in a simulation.
    address: OnceLock<SocketAddr>,
    level: OnceLock<ReadLevel>,
    administrators: OnceLock<Arc<dyn Administrators>>,
}

impl PeerAccess {
    pub(crate) fn listening_on(address: SocketAddr) -> PeerAccess {
        PeerAccess { address: address.into(), ..PeerAccess::default() }
    }

    /// The references are weak, because the server's configuration holds this.
    pub(crate) fn follow(&self, local: &Arc<LocalServer>, views: &Arc<Views>) {
        let local = Arc::downgrade(local);
        let views = Arc::downgrade(views);
        let _ = self.level.set(Box::new(move || {
            let views = views.upgrade()?;
            let level = views.level().max(local.upgrade()?.level());
            // A server that has not learned its level yet reports the lowest one.
            (level > BASE_LEVEL || views.current().is_some()).then_some(level)
        }));
    }

    /// Sets where passwords are checked. Until then, the users count as unknown.
    pub fn set_administrators(&self, administrators: Arc<dyn Administrators>) {
        let _ = self.administrators.set(administrators);
    }

    /// Whether the rules of this module apply; `None` while the server has no cluster.
    pub fn is_guarded(&self) -> Option<bool> {
        Some(self.level.get()?()?.supports(Feature::GuardedPeerPorts))
    }

    /// Whether the port listens on a loopback address; `None` if there is no port.
    pub(crate) fn is_loopback(&self) -> Option<bool> {
        Some(self.address.get()?.ip().to_canonical().is_loopback())
    }

    fn needs_password(&self) -> Option<bool> {
        self.administrators.get()?.need_password()
    }

    /// Decides about a caller. `proof` is read only if the answer depends on it.
    pub(crate) async fn check(
        &self,
        caller: &GrpcCaller,
        purpose: Purpose,
        proof: impl FnOnce() -> Proof,
    ) -> Result<(), Denial> {
        let is_guarded = self.is_guarded();
        if caller.is_encrypted || purpose == Purpose::Describe || is_guarded == Some(false) {
            return Ok(());
        }
        let needs_password = self.needs_password();
        if !caller.ends.is_local() {
            let is_harmless = purpose == Purpose::Replicate || needs_password == Some(false);
            return if is_guarded.is_none() && is_harmless { Ok(()) } else { Err(Denial::OtherMachine) };
        }
        if needs_password == Some(false) {
            return Ok(());
        }
        let proof = proof();
        if purpose == Purpose::Replicate || matches!(proof, Proof::Server) {
            if is_privileged(caller).await {
                return Ok(());
            }
            let is_creator = purpose == Purpose::Administer && is_guarded.is_none();
            return Err(if is_creator { Denial::NoPassword } else { Denial::OtherUser(caller.ends.remote) });
        }
        let Some(administrators) = self.administrators.get().filter(|_| needs_password.is_some()) else {
            // An operator must be able to repair a server that has lost its copy of the users.
            return if is_privileged(caller).await { Ok(()) } else { Err(Denial::UnknownUsers) };
        };
        let Proof::Login(login) = proof else { return Err(Denial::NoPassword) };
        let Err(pause) = administrators.check(&login, caller.ends.remote) else { return Ok(()) };
        tokio::time::sleep(pause).await;
        Err(Denial::WrongPassword)
    }
}

impl PlaintextGuard for PeerAccess {
    fn check_caller(&self, ends: Ends) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let caller = GrpcCaller { ends, is_encrypted: false, user: Arc::default() };
            self.check(&caller, Purpose::Replicate, || Proof::Server).await.map_err(io::Error::other)
        })
    }

    /// Another user could listen at the port of a server that is down, and would be sent the data.
    fn check_listener(&self, ends: Ends) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let is_exempt =
                !ends.is_local() || self.is_guarded() == Some(false) || self.needs_password() == Some(false);
            if is_exempt || listener_user(ends.remote).await == Some(process::user()) {
                return Ok(());
            }
            Err(io::Error::other(Denial::OtherUser(ends.remote)))
        })
    }
}

impl fmt::Debug for PeerAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerAccess").field("address", &self.address.get()).finish_non_exhaustive()
    }
}

/// Whether the caller could also read this server's data directory.
async fn is_privileged(caller: &GrpcCaller) -> bool {
    let Ends { local, remote } = caller.ends;
    let look_up = async || {
        tokio::task::spawn_blocking(move || net::caller_user(remote, local)).await.ok().flatten().ok_or(())
    };
    caller.user.get_or_try_init(look_up).await.is_ok_and(|user| [ROOT, process::user()].contains(user))
}

async fn listener_user(address: SocketAddr) -> Option<u32> {
    tokio::task::spawn_blocking(move || net::listener_user(address)).await.ok().flatten()
}
