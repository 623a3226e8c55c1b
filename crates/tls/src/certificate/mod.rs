//! Certificates: how they are issued, loaded and verified, and what to do about an unusable one.

pub(crate) mod authority;
pub(crate) mod expiry;
pub(crate) mod fitness;
pub(crate) mod identity;
pub(crate) mod remedy;
pub(crate) mod verify;
pub(crate) mod x509;
