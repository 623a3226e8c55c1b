//! The secret of a cluster: 32 random bytes, from which every server derives the same authority.
//!
//! Its file has one secret as 64 hex digits, and a second line during a rotation. A server signs its certificate with the first and trusts
//! both. These certificates do not expire, so a wrong clock does no harm. The derivation is frozen: servers of all versions must agree on it.

use crate::certificate::identity::Identity;
use crate::certificate::verify::TrustStore;
use crate::files::{self, TlsError};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ED25519};
use ring::hkdf;
use rustls::pki_types::PrivatePkcs8KeyDer;
use std::path::Path;

/// The name in the certificates of all servers and administrators.
pub(crate) const PEER_NAME: &str = "peer.kvorum.invalid";

/// The bytes before the seed of an Ed25519 key in PKCS #8 (RFC 8410).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

type Secret = [u8; 32];

/// The content of a file with secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets {
    signing: Secret,
    other: Option<Secret>,
}

/// The steps of a rotation, in their order. All servers need the file of one step before the next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rotation {
    /// Adds a new secret, which is trusted.
    Add,
    /// Signs with the new secret.
    Switch,
    /// Removes the old secret.
    Drop,
}

impl Secrets {
    /// A new secret.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn generate() -> Result<Secrets, TlsError> {
        let random = ring::rand::generate(&ring::rand::SystemRandom::new());
        Ok(Secrets {
            signing: random.map_err(|_| TlsError::of("the system random number generator failed"))?.expose(),
            other: None,
        })
    }

    /// Reads a file.
    ///
    /// # Errors
    /// When it cannot be read, or has anything else than one or two secrets.
    pub fn read(path: &Path) -> Result<Secrets, TlsError> {
        let text = crate::text::decode(&files::read(path)?).map_err(|error| TlsError::at(path, error))?;
        match text.split_whitespace().map(from_hex).collect::<Option<Vec<_>>>().as_deref() {
            Some(&[signing]) => Ok(Secrets { signing, other: None }),
            Some(&[signing, other]) => Ok(Secrets { signing, other: Some(other) }),
            _ => Err(TlsError::at(
                path,
                "expected one or two lines of 64 hex digits; generate the file with `kvorum secret`",
            )),
        }
    }

    /// The text of the file.
    pub fn text(&self) -> String {
        self.all().map(|secret| hex::encode(secret) + "\n").collect()
    }

    /// The secrets after a step of a rotation.
    ///
    /// # Errors
    /// When the step is not due.
    pub fn rotated(&self, step: Rotation) -> Result<Secrets, TlsError> {
        let signing = self.signing;
        match (step, self.other) {
            (Rotation::Add, None) => Ok(Secrets { signing, other: Some(Secrets::generate()?.signing) }),
            (Rotation::Switch, Some(other)) => Ok(Secrets { signing: other, other: Some(signing) }),
            (Rotation::Drop, Some(_)) => Ok(Secrets { signing, other: None }),
            (Rotation::Add, Some(_)) => Err(TlsError::of(
                "a rotation is already in progress; continue with --rotate switch, then --rotate drop",
            )),
            (_, None) => Err(TlsError::of("no rotation is in progress; start one with --rotate add")),
        }
    }

    fn all(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.signing).chain(&self.other)
    }

    /// A certificate with a new key, and the authorities of all secrets.
    pub(crate) fn credentials(&self) -> Result<(Identity, TrustStore), TlsError> {
        let mut roots = TrustStore::empty();
        for secret in self.all() {
            roots.add(authority(secret)?.der().clone(), None).map_err(TlsError::of)?;
        }
        let key = KeyPair::generate_for(&PKCS_ED25519).map_err(TlsError::of)?;
        let params = CertificateParams::new([PEER_NAME.to_owned()]).map_err(TlsError::of)?;
        let certificate = params.signed_by(&key, &*authority(&self.signing)?).map_err(TlsError::of)?;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        Ok((Identity::generated(certificate.into(), key.into())?, roots))
    }
}

fn authority(secret: &Secret) -> Result<CertifiedIssuer<'static, KeyPair>, TlsError> {
    let (mut seed, material) = ([0; 32], hkdf::Salt::new(hkdf::HKDF_SHA256, b"kvorum").extract(secret));
    let derived =
        material.expand(&[b"peer authority 1"], hkdf::HKDF_SHA256).and_then(|key| key.fill(&mut seed));
    derived.map_err(TlsError::of)?;
    let der = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &seed].concat());
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519).map_err(TlsError::of)?;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Kvorum {}", hex::encode(&key.public_key_raw()[..8])));
    CertifiedIssuer::self_signed(params, key).map_err(TlsError::of)
}

fn from_hex(text: &str) -> Option<Secret> {
    hex::FromHex::from_hex(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key was derived a second time with `openssl kdf` and `openssl pkey`.
    #[test]
    fn the_authority_of_a_secret_is_frozen() {
        assert_eq!(
            hex::encode(authority(&[7; 32]).unwrap().key().public_key_raw()),
            "65cafc7f19ee63f3d3593a55375b2a7b8dcb907d76f508c2afa51e18dd2d0c95"
        );
    }
}
