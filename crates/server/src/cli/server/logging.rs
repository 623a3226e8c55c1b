//! Writes the log lines of a server to standard error, as text or as JSON.

use std::fmt;
use std::io::{IsTerminal, stderr};

use anyhow::{Result, anyhow};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

use kvorum::{Config, LogFormat, log_filter};

/// Installs the log subscriber of this process, as `config` sets it.
pub(crate) fn start(config: &Config) -> Result<()> {
    let filter = log_filter(&config.log_level).map_err(|why| anyhow!("log-level: {why}"))?;
    // When standard error is closed, log lines are lost. Reporting that error on standard error, too, would panic.
    let lines =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr).log_internal_errors(false);
    let installed = match config.log_format {
        LogFormat::Human => {
            let colored = stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
            lines.with_ansi(colored).with_target(false).compact().fmt_fields(OneLine).try_init()
        }
        LogFormat::Json => lines.json().flatten_event(true).try_init(),
    };
    installed.map_err(|e| anyhow!("starting the log: {e}"))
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
