//! A certificate chain with its private key.

use crate::certificate::remedy::{self, CertificateRemedy, SUPPORTED_KEYS};
use crate::certificate::x509::{self, Fields};
use crate::files::{self, TlsError};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use x509_cert::Version;
use x509_cert::der::Encode;

/// What one side presents in a handshake. The first certificate belongs to the key.
pub(crate) struct Identity {
    certified: Arc<CertifiedKey>,
    /// `None` for a generated certificate.
    pub(crate) source: Option<IdentityFile>,
}

/// The contents of a certificate file.
pub(crate) struct IdentityFile {
    pub(crate) path: PathBuf,
    pub(crate) leaf: Fields,
    pub(crate) others: Vec<Fields>,
    pub(crate) renewal: CertificateRemedy,
}

impl Identity {
    pub(crate) fn generated(
        certificate: CertificateDer<'static>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Identity, TlsError> {
        let certified = CertifiedKey::from_der(vec![certificate], key, &crate::provider());
        Ok(Identity { certified: Arc::new(certified.map_err(TlsError::of)?), source: None })
    }

    /// Reads a chain in any order, and the key of one of its certificates.
    pub(crate) fn read(path: &Path, key_file: &Path) -> Result<Identity, TlsError> {
        let mut chain = files::certificates(path)?;
        let key =
            crate::provider().key_provider.load_private_key(files::private_key(key_file)?).map_err(|_| {
                let is_self_signed =
                    chain.iter().filter_map(x509::parse).all(|fields| x509::is_self_issued(&fields));
                let remedy = remedy::replace_key(Some(path), is_self_signed);
                TlsError::at(
                    key_file,
                    format!("unsupported private key: expected {SUPPORTED_KEYS}. {remedy}"),
                )
            })?;
        let public_keys: Vec<_> = chain.iter().map(public_key).collect();
        let position = key
            .public_key()
            .and_then(|own| public_keys.iter().position(|other| other.as_deref() == Some(&*own)));
        let Some(position) = position else {
            return Err(if public_keys.contains(&None) {
                TlsError::at(path, "a CERTIFICATE block is not a valid X.509 certificate")
            } else {
                TlsError::at(
                    key_file,
                    format!("private key does not match the certificate {}", path.display()),
                )
            });
        };
        let leaf = chain.remove(position);
        let source = x509::parse(&leaf).map(|leaf| IdentityFile {
            path: path.to_owned(),
            others: chain.iter().filter_map(x509::parse).collect(),
            renewal: remedy::renew(path, position, key_file, x509::is_self_issued(&leaf)),
            leaf,
        });
        if let Some(source) = &source {
            // TLS 1.2 requires each certificate to be followed by its issuer.
            let issuers = x509::issuers(&source.leaf, source.others.iter());
            let depth = |fields: Fields| issuers.iter().position(|name| *name == fields.subject());
            chain.sort_by_cached_key(|other| x509::parse(other).and_then(depth).unwrap_or(usize::MAX));
        }
        chain.insert(0, leaf);
        Ok(Identity { certified: Arc::new(CertifiedKey::new(chain, key)), source })
    }

    /// Also rejects a certificate that no Kvorum server can parse, because a server's alert gives no reason.
    pub(crate) fn read_for_client(path: &Path, key_file: &Path) -> Result<Identity, TlsError> {
        let identity = Identity::read(path, key_file)?;
        if let Some(IdentityFile { leaf, .. }) = &identity.source
            && leaf.version() != Version::V3
        {
            let remedy = remedy::reissue(x509::is_self_issued(leaf), None);
            return Err(TlsError::at(
                path,
                format!("X.509 version 1 certificates cannot authenticate clients or peers. {remedy}"),
            ));
        }
        identity.certified.keys_match().map_err(|error| TlsError::at(path, error))?;
        Ok(identity)
    }

    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }

    pub(crate) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(Arc::clone(&self.certified).into())
    }
}

fn public_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    match ParsedCertificate::try_from(certificate) {
        Ok(parsed) => Some(parsed.subject_public_key_info().to_vec()),
        // rustls parses only version 3.
        Err(_) => x509::parse(certificate)?.subject_public_key_info().to_der().ok(),
    }
}
