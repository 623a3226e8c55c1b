//! Reads certificates and keys from PEM files.

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt::Display;
use std::io::Read;
use std::path::Path;

/// Most bytes of a file.
const FILE_BYTES: u64 = 4 << 20;

/// Why TLS cannot be set up. The text names the file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

impl TlsError {
    pub(crate) fn at(path: &Path, why: impl Display) -> TlsError {
        TlsError(format!("{}: {why}", path.display()))
    }

    pub(crate) fn of(why: impl Display) -> TlsError {
        TlsError(why.to_string())
    }
}

/// A certificate with its intermediates, and its key.
pub(crate) type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|error| TlsError::at(path, error))? as u64 > FILE_BYTES {
        return Err(TlsError::at(path, format!("file is larger than {} MiB", FILE_BYTES >> 20)));
    }
    // Editors of Windows begin a file with a byte order mark.
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(path)?).collect();
    let found = found.map_err(|error| TlsError::at(path, error))?;
    if found.is_empty() { Err(TlsError::at(path, "no certificate found in PEM format")) } else { Ok(found) }
}

/// Reads a certificate and its key, and checks that they belong together.
pub(crate) fn identity(certificate: &Path, key_file: &Path) -> Result<Identity, TlsError> {
    let chain = certificates(certificate)?;
    let key = PrivateKeyDer::from_pem_slice(&read(key_file)?).map_err(|error| match error {
        pem::Error::NoItemsFound => TlsError::at(key_file, "no unencrypted private key found in PEM format"),
        error => TlsError::at(key_file, error),
    })?;
    match rustls::sign::CertifiedKey::from_der(chain.clone(), key.clone_key(), &crate::provider()) {
        Ok(_) => Ok((chain, key)),
        Err(rustls::Error::InconsistentKeys(_)) => Err(TlsError::at(
            key_file,
            format!("private key does not match the certificate {}", certificate.display()),
        )),
        Err(error @ rustls::Error::InvalidCertificate(_)) => Err(TlsError::at(certificate, error)),
        Err(error) => Err(TlsError::at(key_file, error)),
    }
}

/// The authorities in these files.
pub(crate) fn authorities<'a>(files: impl IntoIterator<Item = &'a Path>) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for file in files {
        for certificate in certificates(file)? {
            roots.add(certificate).map_err(|error| TlsError::at(file, error))?;
        }
    }
    Ok(roots)
}
