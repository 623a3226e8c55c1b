//! Reads certificates and keys from PEM and DER files, and recognises the formats that need a conversion.

use crate::certificate::{remedy, x509};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt::Display;
use std::io::Read;
use std::path::Path;

/// Most bytes of a file.
const FILE_BYTES: u64 = 4 << 20;

/// The encoded object identifier of a certificate bundle, and the prefix of those for password-based encryption.
const PKCS7_SIGNED_DATA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02";
const PKCS5: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x05";

/// Replaces the parser's errors, which can quote a private key.
const INVALID_PEM: &str = "invalid PEM: a block is truncated, has lost its line breaks, or is not Base64";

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

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|error| TlsError::at(path, error))? as u64 > FILE_BYTES {
        return Err(TlsError::at(path, format!("file is larger than {} MiB", FILE_BYTES >> 20)));
    }
    Ok(bytes)
}

/// The certificates of a file, in its order. There is at least one.
pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = read(path)?;
    if x509::parse(&bytes.as_slice().into()).is_some() {
        return Ok(vec![bytes.into()]);
    }
    let pem = pem_text(path, &bytes)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let found = found.map_err(|_| TlsError::at(path, INVALID_PEM))?;
    if !found.is_empty() {
        return Ok(found);
    }
    let is_binary_bundle = contains(&bytes, PKCS7_SIGNED_DATA);
    let why = if is_binary_bundle || contains(&pem, b"BEGIN PKCS7") {
        let form = if is_binary_bundle { "DER" } else { "PEM" };
        format!("PKCS#7 (P7B) files are not supported. {}", remedy::convert_pkcs7(path, form))
    } else if contains(&pem, b"BEGIN TRUSTED CERTIFICATE") {
        format!("OpenSSL trust settings are not supported. {}", remedy::remove_trust_settings(path))
    } else if contains(&pem, b"CERTIFICATE REQUEST") {
        "this is a certificate signing request; have your CA sign it".to_owned()
    } else {
        "no certificate found in PEM or DER format".to_owned()
    };
    Err(TlsError::at(path, why))
}

/// The first private key of a file.
pub(crate) fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let bytes = read(path)?;
    let pem = pem_text(path, &bytes)?;
    let is_encrypted = contains(&pem, b"ENCRYPTED") || contains(&bytes, PKCS5);
    match (PrivateKeyDer::from_pem_slice(&pem), PrivateKeyDer::try_from(bytes)) {
        (Ok(key), _) | (_, Ok(key)) => Ok(key),
        _ if is_encrypted => {
            Err(TlsError::at(path, format!("the private key is encrypted. {}", remedy::decrypt(path))))
        }
        (Err(pem::Error::NoItemsFound), _) => {
            Err(TlsError::at(path, "no private key found in PEM or DER format"))
        }
        _ => Err(TlsError::at(path, INVALID_PEM)),
    }
}

/// The file as the PEM parser needs it. Concatenated files can have a byte order mark on any line.
fn pem_text(path: &Path, bytes: &[u8]) -> Result<Vec<u8>, TlsError> {
    // A sequence of definite or indefinite length that starts with version 3.
    if matches!(bytes, [0x30, 0x82, _, _, 2, 1, 3, ..] | [0x30, 0x80, 2, 1, 3, ..]) {
        let why = format!("PKCS#12 (PFX) files are not supported. {}", remedy::convert_pkcs12(path));
        return Err(TlsError::at(path, why));
    }
    // DER is no text, and the labels around a PEM block can have any encoding. The parser checks the blocks.
    let (text, _, _) = encoding_rs::UTF_8.decode(bytes);
    Ok(text.replace('\u{feff}', "").into_bytes())
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
