//! Instructions for making a usable certificate or key. The commands need OpenSSL 3, and write new files into
//! the current directory.

use rustls::pki_types::ServerName;
use std::fmt;
use std::path::Path;

pub(crate) const SUPPORTED_KEYS: &str = "RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519";

/// What to do about a certificate or a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateRemedy {
    /// The instruction, without final punctuation.
    pub text: String,
    /// The shell command for it.
    pub command: String,
}

impl fmt::Display for CertificateRemedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: `{}`", self.text, self.command)
    }
}

fn remedy(text: &str, command: String) -> CertificateRemedy {
    CertificateRemedy { text: text.to_owned(), command }
}

/// A path as one word of a shell command that may run in another directory.
fn word(path: &Path) -> String {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

pub(crate) fn decrypt(key: &Path) -> CertificateRemedy {
    remedy("Decrypt it, and use new.key", format!("openssl pkey -in {} -out new.key", word(key)))
}

pub(crate) fn convert_pkcs12(file: &Path) -> CertificateRemedy {
    let text = "Convert it (old exports need -legacy), and use new.pem as both certificate and key";
    remedy(text, format!("openssl pkcs12 -in {} -nodes -out new.pem", word(file)))
}

pub(crate) fn convert_pkcs7(file: &Path, form: &str) -> CertificateRemedy {
    let command = format!("openssl pkcs7 -in {} -inform {form} -print_certs -out new.crt", word(file));
    remedy("Convert it, and use new.crt", command)
}

pub(crate) fn remove_trust_settings(file: &Path) -> CertificateRemedy {
    remedy("Convert it, and use new.crt", format!("openssl x509 -in {} -out new.crt", word(file)))
}

/// `certificate` is `None` if the file is on another machine.
pub(crate) fn replace_key(certificate: Option<&Path>, is_self_signed: bool) -> CertificateRemedy {
    let text = if is_self_signed {
        "Create new.key and new.crt with the same names"
    } else {
        "Create new.key, and have your CA sign new.csr"
    };
    let certificate = certificate.map_or_else(|| "old.crt".to_owned(), word);
    let sign = sign(&format!("openssl x509 -in {certificate}"), "new.key", is_self_signed);
    remedy(
        text,
        format!("openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out new.key && {sign}"),
    )
}

/// `position` is the index of the certificate in its file; `openssl x509` reads only the first.
pub(crate) fn renew(
    certificate: &Path,
    position: usize,
    key: &Path,
    is_self_signed: bool,
) -> CertificateRemedy {
    let text = if is_self_signed {
        "Create new.crt, distribute it to everyone who trusts the old certificate, and install it"
    } else {
        "Have your CA sign new.csr, and install the new certificate"
    };
    let read = match position {
        0 => format!("openssl x509 -in {}", word(certificate)),
        _ => format!("awk '/BEGIN CERTIFICATE/ {{n++}} n > {position}' {} | openssl x509", word(certificate)),
    };
    remedy(text, sign(&read, &word(key), is_self_signed))
}

fn sign(read: &str, key: &str, is_self_signed: bool) -> String {
    let output = if is_self_signed {
        "-days 365 -out new.crt"
    } else {
        "-x509toreq -copy_extensions copy -ext subjectAltName,extendedKeyUsage -out new.csr"
    };
    format!("{read} -signkey {key} {output}")
}

pub(crate) fn replace_issuer(file: &Path) -> CertificateRemedy {
    let text = "Replace it with the CA's current certificate, or remove it if it is unused. To list the file's certificates";
    remedy(text, format!("openssl storeutl -noout -text -certs {}", word(file)))
}

pub(crate) fn check_clock() -> CertificateRemedy {
    remedy("Reinstall the previous certificate, unless this machine's clock is wrong", "date -u".to_owned())
}

/// Makes a version 3 end-entity certificate with a SHA-256 signature. `host` becomes its subjectAltName.
pub(crate) fn reissue(is_self_signed: bool, host: Option<&ServerName<'_>>) -> CertificateRemedy {
    let extension = match host {
        Some(host @ ServerName::IpAddress(_)) => format!("subjectAltName=IP:{}", host.to_str()),
        Some(host) => format!("subjectAltName=DNS:{}", host.to_str()),
        None => "basicConstraints=CA:FALSE".to_owned(),
    };
    let (text, signer) = if is_self_signed {
        ("Reissue it (old.crt, old.key)", "-signkey old.key")
    } else {
        ("Reissue it (old.crt, old.key) with its CA (ca.crt, ca.key)", "-CA ca.crt -CAkey ca.key")
    };
    let request = sign("openssl x509 -in old.crt", "old.key", false);
    let options = "-copy_extensions copy -sha256 -days 365 -extfile /dev/stdin -out new.crt";
    remedy(text, format!("{request} && echo {extension} | openssl x509 -req -in new.csr {signer} {options}"))
}

pub(crate) fn create_authority() -> CertificateRemedy {
    let command = "openssl req -x509 -newkey rsa:3072 -nodes -subj /CN=kvorum-ca -days 3650 -keyout new-ca.key -out new-ca.crt";
    remedy("Issue the certificate from another CA. To create one", command.to_owned())
}
