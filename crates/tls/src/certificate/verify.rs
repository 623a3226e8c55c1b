//! Verifies the other side's certificate, and explains rejections.
//!
//! rustls decides, with one addition: a self-signed certificate that is byte for byte in the trust store needs no
//! chain. `openssl req -x509` marks such certificates as CAs, which rustls rejects as end entities. This grants
//! nothing new, since the holder of that key can issue any certificate. Validity period, purpose, host name and
//! possession of the key are still checked.

use crate::certificate::remedy::{self, SUPPORTED_KEYS};
use crate::certificate::x509::{self, Fields};
use crate::files::{self, TlsError};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, DistinguishedName, Error,
    OtherError, RootCertStore, SignatureScheme, WantsVerifier,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use x509_cert::Version;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::DB;
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, NameConstraints, SubjectAltName};

/// The trusted certificates.
#[derive(Clone, Debug)]
pub(crate) struct TrustStore {
    roots: RootCertStore,
    /// Each with its file, if it is from a configured one.
    certificates: Vec<(CertificateDer<'static>, Option<PathBuf>)>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustStore {
    pub(crate) fn empty() -> TrustStore {
        let algorithms = crate::provider().signature_verification_algorithms;
        TrustStore { roots: RootCertStore::empty(), certificates: Vec::new(), algorithms }
    }

    pub(crate) fn read<'a>(files: impl IntoIterator<Item = &'a Path>) -> Result<TrustStore, TlsError> {
        let mut store = TrustStore::empty();
        for file in files {
            for certificate in files::certificates(file)? {
                store.add(certificate, Some(file)).map_err(|error| TlsError::at(file, error))?;
            }
        }
        Ok(store)
    }

    pub(crate) fn of_system() -> TrustStore {
        let mut store = TrustStore::empty();
        for certificate in rustls_native_certs::load_native_certs().certs {
            // One malformed root must not disable the others.
            let _ = store.add(certificate, None);
        }
        store
    }

    pub(crate) fn add(
        &mut self,
        certificate: CertificateDer<'static>,
        file: Option<&Path>,
    ) -> Result<(), Error> {
        self.roots.add(certificate.clone())?;
        self.certificates.push((certificate, file.map(Path::to_owned)));
        Ok(())
    }

    /// The certificates from configured files.
    pub(crate) fn configured(&self) -> impl Iterator<Item = (&Path, Fields)> {
        self.certificates
            .iter()
            .filter_map(|(certificate, file)| Some((file.as_deref()?, x509::parse(certificate)?)))
    }

    /// Whether a chain leads to this store, or fails for another reason, such as its dates.
    pub(crate) fn knows_issuer(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let verified = ParsedCertificate::try_from(leaf).and_then(|parsed| {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                UnixTime::now(),
                self.algorithms.all,
            )
        });
        let issuers = std::iter::once(leaf)
            .chain(intermediates)
            .filter_map(x509::parse)
            .map(|fields| fields.issuer().clone());
        let issuers = Vec::from_iter(issuers);
        self.configured().any(|(_, authority)| issuers.contains(authority.subject()))
            && !matches!(
                verified,
                Err(Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature
                ))
            )
    }

    pub(crate) fn verify_servers(
        self,
        builder: ConfigBuilder<ClientConfig, WantsVerifier>,
    ) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        builder.dangerous().with_custom_certificate_verifier(Arc::new(self))
    }

    pub(crate) fn client_verifier(self, is_mandatory: bool) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
        let chains =
            WebPkiClientVerifier::builder_with_provider(self.roots.clone().into(), crate::provider().into());
        Ok(Arc::new(ClientVerifier {
            chains: chains.build().map_err(TlsError::of)?,
            trusted: self,
            is_mandatory,
        }))
    }

    /// Accepts a certificate that is itself trusted. Any other fails with `chain_error`.
    fn verify_pinned(
        &self,
        certificate: &CertificateDer<'_>,
        purpose: ObjectIdentifier,
        now: UnixTime,
        chain_error: Error,
    ) -> Result<(), Error> {
        let pinned = self.certificates.iter().find(|(trusted, _)| trusted == certificate);
        let fields = pinned
            .and_then(|_| x509::parse(certificate))
            // A CA with name constraints cannot issue every certificate.
            .filter(|fields| {
                x509::is_self_issued(fields) && matches!(fields.get_extension::<NameConstraints>(), Ok(None))
            })
            .ok_or(chain_error)?;
        // Rejects unknown critical extensions.
        ParsedCertificate::try_from(certificate)?;
        let not_before = UnixTime::since_unix_epoch(fields.validity().not_before.to_unix_duration());
        let not_after = UnixTime::since_unix_epoch(fields.validity().not_after.to_unix_duration());
        if now < not_before {
            return Err(CertificateError::NotValidYetContext { time: now, not_before }.into());
        }
        if now > not_after {
            return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
        }
        match fields.get_extension::<ExtendedKeyUsage>() {
            Ok(None) => Ok(()),
            Ok(Some((_, purposes))) if purposes.0.contains(&purpose) => Ok(()),
            _ => Err(CertificateError::InvalidPurpose.into()),
        }
    }
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = ParsedCertificate::try_from(leaf).and_then(|parsed| {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )
            .or_else(|error| self.verify_pinned(leaf, ID_KP_SERVER_AUTH, now, error))?;
            verify_server_name(&parsed, host)
        });
        verified.map(|()| ServerCertVerified::assertion()).map_err(|error| diagnosed(error, leaf, Some(host)))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        crypto::verify_tls12_signature(message, leaf, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        crypto::verify_tls13_signature(message, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

type Signed = Result<HandshakeSignatureValid, Error>;

#[derive(Debug)]
struct ClientVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    trusted: TrustStore,
    is_mandatory: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.chains.verify_client_cert(leaf, intermediates, now).or_else(|error| {
            let pinned = self.trusted.verify_pinned(leaf, ID_KP_CLIENT_AUTH, now, error);
            pinned.map(|()| ClientCertVerified::assertion()).map_err(|error| diagnosed(error, leaf, None))
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        self.chains.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        self.chains.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

/// Replaces an error that is due to the certificate's form by its cause and remedy. These quote no text from the
/// certificate, which is untrusted.
fn diagnosed(error: Error, leaf: &CertificateDer<'_>, host: Option<&ServerName<'_>>) -> Error {
    /// Bounds the parser's work for an unauthenticated client.
    const MAX_BYTES: usize = 8 << 10;
    let Error::InvalidCertificate(cause) = &error else { return error };
    let Some(fields) = Some(leaf).filter(|leaf| leaf.len() <= MAX_BYTES).and_then(x509::parse) else {
        return error;
    };
    let is_self_signed = x509::is_self_issued(&fields);
    let lacks_names = matches!(fields.get_extension::<SubjectAltName>(), Ok(None));
    let is_authority = matches!(fields.get_extension(), Ok(Some((_, BasicConstraints { ca: true, .. }))));
    let reissue = remedy::reissue(is_self_signed, host.filter(|_| lacks_names));
    let why = match cause {
        _ if fields.version() != Version::V3 => {
            format!("is X.509 version 1, which cannot be verified. {reissue}")
        }
        CertificateError::NotValidForNameContext { .. } if lacks_names => {
            format!("has no subjectAltName. {reissue}")
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { signature_algorithm_id, .. } => {
            let oid = match signature_algorithm_id.as_slice() {
                [_tag, length, rest @ ..] => rest.get(..usize::from(*length)),
                _ => None,
            };
            let oid = oid.and_then(|oid| ObjectIdentifier::from_bytes(oid).ok());
            let name = oid.as_ref().and_then(|oid| DB.by_oid(oid)).unwrap_or("unknown");
            format!("or an intermediate has an unsupported signature algorithm ({name}). {reissue}")
        }
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!(
                "has a CA with an unsupported key: expected {SUPPORTED_KEYS}. {}",
                remedy::create_authority()
            )
        }
        CertificateError::Other(_) if is_authority && is_self_signed => {
            "is self-signed and not trusted. To trust it, add it to the CA file".to_owned()
        }
        CertificateError::Other(_) if is_authority => {
            format!("is a CA certificate. {}", remedy::reissue(false, None))
        }
        _ => return error,
    };
    let owner = if host.is_some() { "server" } else { "client" };
    CertificateError::Other(OtherError(Arc::new(TlsError(format!("the {owner} certificate {why}"))))).into()
}

/// The error of a failed handshake as operators see it.
pub(crate) fn explained(error: Error) -> Box<dyn std::error::Error + Send + Sync> {
    match error {
        Error::InvalidCertificate(CertificateError::Other(cause)) if cause.0.is::<TlsError>() => {
            TlsError::of(cause).into()
        }
        // A TLS 1.3 client withholds a certificate whose key the server does not support.
        Error::NoCertificatesPresented
        | Error::InvalidCertificate(CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            ..
        }) => {
            let remedy = remedy::replace_key(None, false);
            TlsError(format!("no usable certificate was sent. If one is configured (old.crt), its key must be {SUPPORTED_KEYS}. {remedy}")).into()
        }
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    use rcgen::{CertificateParams, CustomExtension, GeneralSubtree, IsCa, KeyPair, date_time_ymd};

    fn self_signed(change: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["db1".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        change(&mut params);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().into()
    }

    /// Whether `shown` is accepted from the server db1, and from a client.
    fn accepts(trusted: &CertificateDer<'static>, shown: &CertificateDer<'_>) -> [bool; 2] {
        let mut store = TrustStore::empty();
        store.add(trusted.clone(), None).unwrap();
        let now = UnixTime::now();
        [
            store.verify_server_cert(shown, &[], &"db1".try_into().unwrap(), &[], now).is_ok(),
            store.client_verifier(true).unwrap().verify_client_cert(shown, &[], now).is_ok(),
        ]
    }

    fn accepts_pinned(change: impl FnOnce(&mut CertificateParams)) -> [bool; 2] {
        let certificate = self_signed(change);
        accepts(&certificate, &certificate)
    }

    #[test]
    fn a_self_signed_certificate_must_itself_be_trusted() {
        assert_eq!(accepts_pinned(|_| ()), [true; 2]);
        assert_eq!(accepts(&self_signed(|_| ()), &self_signed(|_| ())), [false; 2]);
    }

    #[test]
    fn a_trusted_self_signed_certificate_is_still_checked() {
        assert_eq!(accepts_pinned(|params| params.not_after = date_time_ymd(2000, 1, 1)), [false; 2]);
        assert_eq!(accepts_pinned(|params| params.not_before = date_time_ymd(3000, 1, 1)), [false; 2]);
        assert_eq!(accepts_pinned(|params| params.extended_key_usages = vec![ServerAuth]), [true, false]);
        assert_eq!(accepts_pinned(|params| params.extended_key_usages = vec![ClientAuth]), [false, true]);
        let other_host = rcgen::SanType::DnsName("db2".try_into().unwrap());
        assert_eq!(accepts_pinned(|params| params.subject_alt_names = vec![other_host]), [false, true]);

        let mut unknown = CustomExtension::from_oid_content(&[1, 2, 3, 4, 5], vec![5, 0]);
        unknown.set_criticality(true);
        assert_eq!(accepts_pinned(|params| params.custom_extensions = vec![unknown]), [false; 2]);
        let permitted_subtrees = vec![GeneralSubtree::DnsName("db2".to_owned())];
        let constraints = rcgen::NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
        assert_eq!(accepts_pinned(|params| params.name_constraints = Some(constraints)), [false; 2]);
    }
}
