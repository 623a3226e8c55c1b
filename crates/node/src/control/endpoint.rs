//! Addresses of peer ports for gRPC.

use kvorum_cluster::{Address, ParseAddressError};
use tonic::transport::Endpoint;

/// The endpoint of a peer port. Its calls have no time-out of their own.
pub(crate) fn endpoint(addr: &str) -> Result<Endpoint, ParseAddressError> {
    let address: Address = addr.parse()?;
    Endpoint::from_shared(format!("http://{address}")).map_err(|_| ParseAddressError(addr.to_owned()))
}
