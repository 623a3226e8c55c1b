//! Resolves the paths in settings: `~` is the home folder, and a path in a TOML file is relative to the file's folder.

use super::files::Format;
use super::{ConfigError, Directive, Env, Place};
use crate::settings::Config;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The file that every data directory has.
pub(super) const IDENTITY: &str = "identity.json";

/// Resolves the paths of a configuration. `given` has the directive that has set each.
pub(super) fn resolve(
    config: &mut Config,
    given: &BTreeMap<String, Directive>,
    env: Env<'_>,
) -> Result<(), ConfigError> {
    let home = env("HOME").filter(|home| !home.is_empty()).map(PathBuf::from).or_else(std::env::home_dir);
    let in_home = |path: &Path, directive: &Directive| match (path.strip_prefix("~"), &home) {
        (Ok(rest), Some(home)) => Ok(Some(home.join(rest))),
        (Ok(_), None) => Err(directive.refused("cannot expand ~: HOME is not set")),
        (Err(_), _) => Ok(None),
    };
    if let Some(directive) = given.get("dir") {
        let literal = base(&directive.place).join(&config.dir);
        let dir = match in_home(&config.dir, directive)? {
            Some(meant) if literal.join(IDENTITY).exists() => {
                config.warnings.push(directive.remark(format!(
                    "using existing data in {}, under a directory named ~; to use the home directory, stop \
                     the server and move the data to {}",
                    literal.display(),
                    meant.display()
                )));
                literal
            }
            meant => meant.unwrap_or(literal),
        };
        // Removes the `/.` that `dir = "."` leaves at the end, because users see this path.
        config.dir = dir.components().collect();
    }
    let files = [
        ("requirepass-file", &mut config.requirepass_file),
        ("aclfile", &mut config.aclfile),
        ("backup-to", &mut config.backup_to),
        ("restore-from", &mut config.restore_from),
        ("cluster-secret-file", &mut config.cluster_secret_file),
        ("tls-peer-cert-file", &mut config.tls_peer_cert_file),
        ("tls-peer-key-file", &mut config.tls_peer_key_file),
        ("tls-peer-ca-cert-file", &mut config.tls_peer_ca_cert_file),
        ("tls-cert-file", &mut config.tls_cert_file),
        ("tls-key-file", &mut config.tls_key_file),
        ("tls-ca-cert-file", &mut config.tls_ca_cert_file),
        ("tls-ca-cert-dir", &mut config.tls_ca_cert_dir),
        ("unixsocket", &mut config.unixsocket),
    ];
    for (name, file) in files {
        let Some(directive) = given.get(name).filter(|_| !file.is_empty() && !file.contains("://")) else {
            continue;
        };
        // A socket's path is limited to about 100 bytes, so it stays relative to the working directory.
        let base = if name == "unixsocket" { Path::new("") } else { base(&directive.place) };
        // Absolute, because CONFIG REWRITE may write it back.
        let literal = std::path::absolute(base).unwrap_or_else(|_| base.to_owned()).join(&*file);
        *file = in_home(Path::new(file), directive)?.unwrap_or(literal).to_string_lossy().into_owned();
    }
    Ok(())
}

/// The folder that a relative path begins in; empty for the working directory.
fn base(place: &Place) -> &Path {
    match place {
        Place::Line { file, format: Format::Toml, .. } => folder_of(file),
        _ => Path::new(""),
    }
}

pub(super) fn folder_of(file: &Path) -> &Path {
    file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
