//! Whether a server's own certificate has what a verifying client or peer demands.

use crate::certificate::verify::TrustStore;
use crate::certificate::x509;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use std::fmt;
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};
use x509_cert::ext::pkix::ExtendedKeyUsage;

/// Something that a certificate must have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CertificateNeed {
    /// A subjectAltName that matches this host.
    Name(String),
    /// The purpose of authenticating a server.
    ServerAuth,
    /// The purpose of authenticating a client.
    ClientAuth,
    /// A chain to one of the configured CAs.
    KnownIssuer,
}

/// What a loaded certificate offers.
#[derive(Debug)]
pub(crate) struct Fitness {
    leaf: CertificateDer<'static>,
    purposes: Option<ExtendedKeyUsage>,
    has_known_issuer: bool,
}

impl Fitness {
    /// The chain begins with the leaf.
    pub(crate) fn of(chain: &[CertificateDer<'static>], trusted: &TrustStore) -> Fitness {
        let leaf = chain[0].clone();
        let purposes = x509::parse(&leaf).and_then(|fields| Some(fields.get_extension().ok()??.1));
        Fitness { has_known_issuer: trusted.knows_issuer(&leaf, &chain[1..]), leaf, purposes }
    }

    pub(crate) fn meets(&self, need: &CertificateNeed) -> bool {
        // Without the extension, a certificate has every purpose.
        let allows = |purpose| self.purposes.as_ref().is_none_or(|purposes| purposes.0.contains(&purpose));
        match need {
            CertificateNeed::Name(host) => {
                match (ParsedCertificate::try_from(&self.leaf), ServerName::try_from(host.as_str())) {
                    (Ok(leaf), Ok(name)) => rustls::client::verify_server_name(&leaf, &name).is_ok(),
                    _ => false,
                }
            }
            CertificateNeed::ServerAuth => allows(ID_KP_SERVER_AUTH),
            CertificateNeed::ClientAuth => allows(ID_KP_CLIENT_AUTH),
            CertificateNeed::KnownIssuer => self.has_known_issuer,
        }
    }
}

/// Servers store these texts, so they are frozen.
impl fmt::Display for CertificateNeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CertificateNeed::Name(host) => write!(f, "the name {host}"),
            CertificateNeed::ServerAuth => f.write_str("the purpose serverAuth"),
            CertificateNeed::ClientAuth => f.write_str("the purpose clientAuth"),
            CertificateNeed::KnownIssuer => f.write_str("a chain to the configured CA"),
        }
    }
}
