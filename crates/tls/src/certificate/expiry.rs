//! The validity periods of loaded certificates. The caller supplies the time.

use crate::certificate::identity::Identity;
use crate::certificate::remedy::{self, CertificateRemedy};
use crate::certificate::verify::TrustStore;
use crate::certificate::x509::{self, Fields};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use x509_cert::certificate::Raw;
use x509_cert::time::Validity;

/// The warning starts this long before expiry, but only in the last quarter of the lifetime: cert-manager and ACME
/// clients renew when a third is left.
const WARNING_PERIOD: Duration = Duration::from_secs(30 * 86_400);

/// The place of a certificate in a TLS configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CertificateRole {
    /// It belongs to the private key.
    Leaf,
    /// An issuer of the leaf that the other side gets in the handshake.
    Intermediate,
    /// An issuer of the leaf of which the other side has its own copy.
    Root,
    /// Any other certificate in a CA file.
    Trusted,
}

impl CertificateRole {
    /// Its name in metrics and messages.
    pub fn name(self) -> &'static str {
        match self {
            CertificateRole::Leaf => "leaf",
            CertificateRole::Intermediate => "intermediate",
            CertificateRole::Root => "root",
            CertificateRole::Trusted => "trusted",
        }
    }
}

/// Where a time lies in a validity period. The worst state sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CertificateState {
    /// After its end.
    Expired,
    /// Before its start.
    NotYetValid,
    /// Close to its end.
    Expiring,
    /// Anywhere else.
    Valid,
}

/// A certificate at a certain time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateStatus {
    /// Its place in the configuration.
    pub role: CertificateRole,
    /// Whether it is valid.
    pub state: CertificateState,
    /// The end of its validity, since the Unix epoch.
    pub not_after: Duration,
    /// A sentence with its subject, file and date, without final punctuation.
    pub summary: String,
    /// What to do unless it is [`CertificateState::Valid`].
    pub remedy: CertificateRemedy,
}

impl CertificateStatus {
    /// Whether it makes handshakes fail. rustls ignores the dates of CAs in a trust store.
    pub fn fails_handshakes(&self) -> bool {
        self.state < CertificateState::Expiring && self.role <= CertificateRole::Intermediate
    }
}

/// The certificates of one TLS configuration, by role and subject. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Expiries(Arc<BTreeMap<CertificateRole, BTreeMap<String, Vec<Entry>>>>);

#[derive(Debug)]
struct Entry {
    file: PathBuf,
    validity: Validity<Raw>,
    renewal: CertificateRemedy,
}

impl Expiries {
    pub(crate) fn of(identity: Option<&Identity>, trusted: &TrustStore) -> Expiries {
        let mut all: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
        let mut add = |role, file: &Path, fields: &Fields, renewal| {
            let entry = Entry { file: file.to_owned(), validity: *fields.validity(), renewal };
            all.entry(role).or_default().entry(fields.subject().to_string()).or_default().push(entry);
        };
        let mut trusted: Vec<_> = trusted.configured().collect();
        let mut issuers = Vec::new();
        if let Some(own) = identity.and_then(|identity| identity.source.as_ref()) {
            add(CertificateRole::Leaf, &own.path, &own.leaf, own.renewal.clone());
            trusted.retain(|(_, fields)| *fields != own.leaf);
            issuers =
                x509::issuers(&own.leaf, own.others.iter().chain(trusted.iter().map(|(_, fields)| fields)));
            for fields in own.others.iter().filter(|fields| issuers.contains(&fields.subject())) {
                let role = if x509::is_self_issued(fields) {
                    CertificateRole::Root
                } else {
                    CertificateRole::Intermediate
                };
                add(role, &own.path, fields, remedy::replace_issuer(&own.path));
            }
        }
        for (file, fields) in &trusted {
            let role = if issuers.contains(&fields.subject()) {
                CertificateRole::Root
            } else {
                CertificateRole::Trusted
            };
            add(role, file, fields, remedy::replace_issuer(file));
        }
        Expiries(Arc::new(all))
    }

    /// The worst certificate of each role. A renewed certificate supersedes others with its subject.
    pub(crate) fn at(&self, now: SystemTime) -> Vec<CertificateStatus> {
        let rank = |entry: &Entry| (entry.state(now), entry.validity.not_after.to_unix_duration());
        let worst = self.0.iter().filter_map(|(role, subjects)| {
            let current = subjects.iter().filter_map(|(subject, versions)| {
                Some((subject, versions.iter().max_by_key(|entry| rank(entry))?))
            });
            let (subject, entry) = current.min_by_key(|(_, entry)| rank(entry))?;
            Some(entry.status(*role, subject, now))
        });
        worst.collect()
    }
}

impl Entry {
    fn state(&self, now: SystemTime) -> CertificateState {
        let start = self.validity.not_before.to_system_time();
        let end = self.validity.not_after.to_system_time();
        let lifetime = end.duration_since(start).unwrap_or_default();
        match end.duration_since(now) {
            Err(_) => CertificateState::Expired,
            Ok(_) if now < start => CertificateState::NotYetValid,
            Ok(left) if left < WARNING_PERIOD.min(lifetime / 4) => CertificateState::Expiring,
            Ok(_) => CertificateState::Valid,
        }
    }

    fn status(&self, role: CertificateRole, subject: &str, now: SystemTime) -> CertificateStatus {
        let Validity { not_before, not_after, .. } = self.validity;
        let state = self.state(now);
        let (when, remedy) = match state {
            CertificateState::NotYetValid => {
                (format!("is not valid until {not_before}"), remedy::check_clock())
            }
            CertificateState::Expired => (format!("expired at {not_after}"), self.renewal.clone()),
            _ => (format!("expires at {not_after}"), self.renewal.clone()),
        };
        let summary = format!("The certificate {subject:?} in {} {when}", self.file.display());
        CertificateStatus { role, state, not_after: not_after.to_unix_duration(), summary, remedy }
    }
}

#[cfg(test)]
mod tests {
    use super::CertificateState::{Expired, Expiring, NotYetValid, Valid};
    use super::*;
    use rcgen::{CertificateParams, DnType, KeyPair};

    const DAY: Duration = Duration::from_secs(86_400);

    /// The state of a CA file on a day. Each certificate has a subject, a first day and a last day.
    fn state(certificates: &[(&str, u32, u32)], day: u32) -> CertificateState {
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        let mut store = TrustStore::empty();
        for &(subject, first, last) in certificates {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, subject);
            params.not_before = epoch + DAY * first;
            params.not_after = epoch + DAY * last;
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            store.add(certificate.into(), Some(Path::new("ca.crt"))).unwrap();
        }
        Expiries::of(None, &store).at(SystemTime::UNIX_EPOCH + DAY * day)[0].state
    }

    #[test]
    fn the_warning_starts_30_days_or_a_quarter_of_the_lifetime_before_expiry() {
        let states = [9, 10, 370, 371, 400, 401].map(|day| state(&[("a", 10, 400)], day));
        assert_eq!(states, [NotYetValid, Valid, Valid, Expiring, Expiring, Expired]);
        assert_eq!([6, 7].map(|day| state(&[("a", 0, 8)], day)), [Valid, Expiring]);
    }

    #[test]
    fn only_a_valid_certificate_with_the_same_subject_supersedes_another() {
        assert_eq!(state(&[("a", 0, 100), ("a", 90, 900)], 101), Valid);
        assert_eq!(state(&[("a", 0, 100), ("b", 90, 900)], 101), Expired);
        assert_eq!(state(&[("a", 0, 100), ("a", 200, 900)], 99), Expiring);
    }
}
