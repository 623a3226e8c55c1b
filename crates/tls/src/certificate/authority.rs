//! A small certificate authority, for playgrounds and tests. Its key is never stored.

use crate::files::TlsError;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A certificate is valid from this long before it was made, because clocks differ.
const BACKDATED: Duration = Duration::from_secs(7 * 86_400);

/// An authority with a new key.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, in PEM format.
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// Its key.
    pub key: String,
}

impl Authority {
    /// An authority with this name.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn new(name: &str) -> Result<Authority, TlsError> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name);
        let key = new_key()?;
        CertifiedIssuer::self_signed(params, key).map(Authority).map_err(TlsError::of)
    }

    /// Its own certificate, in PEM format.
    pub fn certificate(&self) -> String {
        self.0.pem()
    }

    /// A certificate for a server or a client with these host names and addresses.
    ///
    /// # Errors
    /// When a name is not valid.
    pub fn issue(&self, hosts: &[&str], expires: SystemTime) -> Result<Issued, TlsError> {
        let date = |time: SystemTime| {
            rcgen::date_time_ymd(1970, 1, 1) + time.duration_since(UNIX_EPOCH).unwrap_or_default()
        };
        let names: Vec<String> = hosts.iter().map(|&host| host.to_owned()).collect();
        let mut params = CertificateParams::new(names).map_err(TlsError::of)?;
        params.distinguished_name.push(DnType::CommonName, hosts.first().copied().unwrap_or_default());
        (params.not_before, params.not_after) = (date(SystemTime::now() - BACKDATED), date(expires));
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        let certificate = params.signed_by(&key, &*self.0).map_err(TlsError::of)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem() })
    }
}

/// A key of P-256. With P-384, rcgen's default, each handshake takes milliseconds on both sides.
fn new_key() -> Result<KeyPair, TlsError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(TlsError::of)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_have_keys_for_fast_handshakes() {
        let issued = Authority::new("test").unwrap().issue(&["localhost"], SystemTime::now()).unwrap();
        assert_eq!(KeyPair::from_pem(&issued.key).unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
    }
}
