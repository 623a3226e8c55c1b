//! The sources of a server's configuration on the command line, and `kvorum config check`, which reads them as the server would.

use std::fmt::Write as _;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use kvorum_config::{Config, Source};
use kvorum_frontend::{CertificateState, LiveSettings};

/// The file of a server that was installed from a package.
pub(super) const USUAL_FILE: &str = "/etc/kvorum/kvorum.toml";

/// The directory that systemd creates for such a server.
const STATE_DIR: &str = "/var/lib/kvorum";

/// The subcommands of `kvorum config`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Load the configuration as `kvorum server` would, and print the settings and any warnings
    ///
    /// Without a file, flags or KVORUM_DIR, it checks /etc/kvorum/kvorum.toml. Run it as the server's user to
    /// check permissions.
    Check(Sources),
}

/// The file and the flags of a server.
#[derive(Debug, clap::Args)]
pub(crate) struct Sources {
    /// Configuration file in TOML or redis.conf format [default: the KVORUM_CONFIG environment variable]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Configuration file, as an alternative to the FILE argument
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    config: Option<PathBuf>,
    #[command(flatten)]
    flags: Source,
}

impl Sources {
    pub(crate) fn file(&self) -> Option<PathBuf> {
        self.file.clone().or_else(|| self.config.clone()).or_else(file_in_environment)
    }

    /// The package's file, if it may exist and these sources do not describe a server.
    fn packaged(&self) -> Option<Sources> {
        let is_incomplete = self.file().is_none() && self.flags.is_empty() && self.load().is_err();
        (is_incomplete && std::fs::exists(USUAL_FILE).unwrap_or(true)).then(|| Sources {
            file: Some(USUAL_FILE.into()),
            config: None,
            flags: Source::default(),
        })
    }

    /// Reads the configuration. Its warnings include those about the environment.
    pub(crate) fn load(&self) -> Result<Config> {
        let mut warnings = Vec::new();
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy();
            match kvorum_config::unknown_variable(&name, &value.to_string_lossy()) {
                Some(warning) => warnings.push(warning),
                None if name.starts_with("KVORUM_") && value.to_str().is_none() => {
                    bail!("the value of {name} is not valid UTF-8")
                }
                None => {}
            }
        }
        let mut config = Config::load(
            self.file().as_deref(),
            &|name| std::env::var(name).ok(),
            self.flags.clone(),
            kvorum::DATA_DIRECTORY,
        )?;
        config.warnings.extend(warnings);
        Ok(config)
    }
}

/// Fails if a certificate's dates make handshakes fail. Returns warnings about the others.
fn check_certificates(config: &Config, settings: &LiveSettings) -> Result<Vec<String>> {
    let tls = settings.tls(config.peer_tls()?.as_deref());
    let mut warnings = Vec::from_iter(tls.gaps.iter().map(|gap| {
        format!(
            "TLS for {0}: the certificate lacks {1}, so {0} that verify it cannot connect",
            gap.side.name(),
            gap.need
        )
    }));
    for (side, certificate) in tls.certificates {
        let text = format!("TLS for {}: {}. {}", side.name(), certificate.summary, certificate.remedy);
        if certificate.fails_handshakes() {
            bail!(text);
        }
        if certificate.state != CertificateState::Valid {
            warnings.push(text);
        }
    }
    Ok(warnings)
}

/// The file that `KVORUM_CONFIG` names.
pub(super) fn file_in_environment() -> Option<PathBuf> {
    std::env::var_os("KVORUM_CONFIG").filter(|file| !file.is_empty()).map(PathBuf::from)
}

/// Fails when a server would not start because of its configuration. Opens no port, and leaves no file.
pub(crate) fn run(Command::Check(sources): &Command) -> Result<()> {
    let packaged = sources.packaged();
    let sources = packaged.as_ref().unwrap_or(sources);
    let mut config = sources.load()?;
    let is_packaged = sources.file().is_some_and(|file| file == Path::new(USUAL_FILE));
    config.warnings.extend(check_dir(&config.dir, is_packaged)?);
    let mut text = String::new();
    if packaged.is_some() {
        let _ = writeln!(text, "config: {USUAL_FILE}");
    }
    let settings = LiveSettings::new(config.clone(), None)?;
    config.warnings.extend(settings.user_warnings());
    config.warnings.extend(check_certificates(&config, &settings)?);
    for (name, value) in settings.shown() {
        let _ = writeln!(text, "{name}: {value}");
    }
    for warning in &config.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    super::output::print(&(text + "the configuration is valid\n"))
}

/// Fails if this user can neither write nor create the data directory. Returns a warning if the package's service
/// user cannot.
fn check_dir(dir: &Path, is_packaged: bool) -> Result<Option<String>> {
    let dir = std::path::absolute(dir)?;
    let is_missing = |path: &Path| path.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let existing = dir.ancestors().find(|path| !is_missing(path)).unwrap_or(&dir);
    if is_packaged && dir.starts_with(STATE_DIR) && !existing.starts_with(STATE_DIR) {
        return Ok(None);
    }
    let shown = existing.display();
    tempfile::tempfile_in(existing).with_context(|| format!("dir: this user cannot write to {shown}"))?;
    let metadata = existing.metadata()?;
    let needs_root = metadata.uid() == 0 && metadata.mode() & 0o022 == 0;
    Ok((is_packaged && needs_root)
        .then(|| format!("dir: only root can write to {shown}, but the service runs as the user kvorum")))
}
