//! The fields of a certificate that rustls does not expose.

use rustls::pki_types::CertificateDer;
use x509_cert::certificate::{CertificateInner, Raw, TbsCertificateInner};
use x509_cert::der::Decode;

/// This profile accepts overlong serial numbers, as rustls and OpenSSL do.
pub(crate) type Fields = TbsCertificateInner<Raw>;

/// Parses a certificate without verifying it. This parser is stricter than that of rustls, so `None` alone is no
/// reason to reject the certificate.
pub(crate) fn parse(certificate: &CertificateDer<'_>) -> Option<Fields> {
    CertificateInner::from_der(certificate).ok().map(|parsed| parsed.tbs_certificate().clone())
}

pub(crate) fn is_self_issued(fields: &Fields) -> bool {
    fields.subject() == fields.issuer()
}

/// The names of the issuers of `leaf`, nearest first, as far as `others` reveal them.
pub(crate) fn issuers<'a>(
    leaf: &'a Fields,
    others: impl Iterator<Item = &'a Fields> + Clone,
) -> Vec<&'a x509_cert::name::Name> {
    /// More than rustls verifies. It also ends cycles.
    const MAX_DEPTH: usize = 8;
    let path = std::iter::successors(Some(leaf), |child| {
        others.clone().find(|other| other.subject() == child.issuer())
    });
    path.take(MAX_DEPTH).map(Fields::issuer).collect()
}
