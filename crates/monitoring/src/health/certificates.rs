//! The problems of a server's TLS certificates. Pure. Each server reports its own, by its own clock.

use super::kind::ProblemKind;
use super::problems::{Level, Problem, found, remedy};
use kvorum_frontend::{
    CertificateGap, CertificateRole, CertificateState, CertificateStatus, TlsSide, TlsStatus,
};

pub(crate) fn problems(server: u64, tls: &TlsStatus) -> Vec<Problem> {
    let expiries =
        tls.certificates.iter().filter_map(|(side, certificate)| expiry(server, *side, certificate));
    let failures = tls.reload_errors.iter().map(|(side, error)| {
        let title = format!("Server {server} cannot load its TLS files for {}", side.name());
        let means = format!("It still uses the previous files, but would fail to restart. {error}");
        let remedies =
            vec![remedy("Correct the files, and make sure that the server's user can read them.", None)];
        found(ProblemKind::TlsReloadFailing, Level::Risk, title, None, means, remedies).0
    });
    expiries.chain(failures).chain(tls.gaps.iter().map(|gap| mismatch(server, gap))).collect()
}

fn mismatch(server: u64, gap: &CertificateGap) -> Problem {
    let (level, means) = match gap.side {
        TlsSide::Clients => (Level::Bad, "Clients that verify it cannot connect."),
        _ => (Level::Risk, "New connections between servers fail, so a restarted server is locked out."),
    };
    let title = format!("The certificate of server {server} for {} lacks {}", gap.side.name(), gap.need);
    let mut remedies = vec![remedy("Install a certificate that has it. No restart is needed.", None)];
    if gap.is_regression {
        let text = "The previous certificate had it. If nothing needs it, delete certificate-history.txt in the data directory.";
        remedies.push(remedy(text, None));
    }
    let level = if gap.is_regression { level } else { Level::Advice };
    found(ProblemKind::CertificateMismatch, level, title, None, means, remedies).0
}

fn expiry(server: u64, side: TlsSide, certificate: &CertificateStatus) -> Option<Problem> {
    let (kind, state) = match certificate.state {
        CertificateState::Valid => return None,
        CertificateState::Expiring => (ProblemKind::CertificateExpiring, "expires soon"),
        CertificateState::Expired => (ProblemKind::CertificateExpired, "has expired"),
        CertificateState::NotYetValid => (ProblemKind::CertificateExpired, "is not yet valid"),
    };
    let rejected = match side {
        TlsSide::Clients => "clients that verify it cannot connect",
        _ => "new connections between servers fail",
    };
    let (name, level, effect) = match certificate.role {
        CertificateRole::Leaf => ("TLS", Level::Bad, rejected),
        CertificateRole::Intermediate => ("intermediate CA", Level::Bad, rejected),
        CertificateRole::Root if side == TlsSide::Clients => {
            ("root CA", Level::Risk, "most clients need a renewed copy to connect")
        }
        CertificateRole::Root => ("root CA", Level::Advice, "Kvorum still trusts it"),
        CertificateRole::Trusted => ("trusted CA", Level::Advice, "Kvorum trusts it only as an issuer"),
    };
    let level = if kind == ProblemKind::CertificateExpiring { Level::Advice } else { level };
    let title = format!("The {name} certificate of server {server} for {} {state}", side.name());
    let means = format!("{}. Outside its validity period, {effect}.", certificate.summary);
    let remedies = vec![
        remedy(format!("{}:", certificate.remedy.text), Some(certificate.remedy.command.clone())),
        remedy("No restart is needed. See \"Rotate certificates\" in docs/operate/certificates.md.", None),
    ];
    Some(found(kind, level, title, None, means, remedies).0)
}
