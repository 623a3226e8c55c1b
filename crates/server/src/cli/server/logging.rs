//! Writes the log lines of a server or proxy, as text or as JSON.

use std::fmt;
use std::io::{IsTerminal, stderr};

use anyhow::{Result, anyhow};
use tokio::sync::watch;
use tracing::{Level, Metadata};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, reload};

use kvorum_config::{Config, LogFormat, LogLevel};
use kvorum_monitoring::{RecentLog, write_log_fields};

/// Changes the level of this process's log.
pub(crate) struct Log(reload::Handle<EnvFilter, Registry>);

/// Installs the log subscriber of this process, as `config` sets it.
pub(crate) fn start(config: &Config) -> Result<Log> {
    start_with(config, stderr, stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
}

/// Like [`start`], with another destination than standard error.
pub(crate) fn start_with(
    config: &Config,
    writer: impl for<'w> MakeWriter<'w> + Send + Sync + 'static,
    colored: bool,
) -> Result<Log> {
    let (filter, handle) = reload::Layer::new(config.log_level.filter());
    // When standard error is closed, log lines are lost. Reporting that error on standard error, too, would panic.
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false);
    let lines = match config.log_format {
        LogFormat::Human => lines.with_ansi(colored).with_target(false).compact().fmt_fields(OneLine).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    let recent = RecentLog::default.with_filter(is_for_bundles);
    let recent =
        tracing_subscriber::fmt::layer().with_writer(recent).with_ansi(false).fmt_fields(WithoutData);
    Registry::default()
        .with(filter)
        .with(lines)
        .with(recent)
        .try_init()
        .map_err(|e| anyhow!("cannot initialize logging: {e}"))?;
    Ok(Log(handle))
}

impl Log {
    /// Takes over each change of the level.
    pub(crate) async fn follow(self, mut levels: watch::Receiver<LogLevel>) {
        while levels.changed().await.is_ok() {
            let filter = levels.borrow_and_update().filter();
            // It fails only when the subscriber is gone.
            let _ = self.0.reload(filter);
        }
    }
}

/// Escapes control characters in fields, so that no text of a client begins a line of the log or controls a terminal.
struct OneLine;

impl<'w> FormatFields<'w> for OneLine {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars().try_for_each(|letter| match letter.is_control() {
            true => write!(writer, "{}", letter.escape_default()),
            false => writer.write_char(letter),
        })
    }
}

/// Requests are logged at the lower levels, and libraries may print any data. An error about a configuration file
/// quotes the file, where any misplaced word may be a password.
fn is_for_bundles(line: &Metadata<'_>) -> bool {
    const READ_CONFIGURATION: [&str; 2] =
        ["kvorum::cli::server::reload", "kvorum_frontend::command::admin::config::parameters"];
    *line.level() <= Level::INFO
        && line.target().starts_with("kvorum")
        && !(READ_CONFIGURATION.contains(&line.target()) && line.fields().field("error").is_some())
}

/// The fields of the lines that `kvorum debug bundle` collects.
struct WithoutData;

impl<'w> FormatFields<'w> for WithoutData {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        writer.write_str(&write_log_fields(|visitor| fields.record(visitor)))
    }
}
