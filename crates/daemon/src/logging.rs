//! Writes the log lines of a server or proxy, as text or as JSON.

use std::fmt;
use std::io::{IsTerminal, stderr};

use kvorum_config::{Config, LogFormat, LogLevel};
use kvorum_platform::text::HAS_ANSI_TERMINALS;
use tokio::sync::watch;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::Layered;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

/// A destination of log lines.
pub type Output = Box<dyn Layer<Registry> + Send + Sync>;

/// Changes the level of this process's log.
pub struct Log(reload::Handle<EnvFilter, Layered<Vec<Output>, Registry>>);

impl Log {
    /// Installs the log subscriber of this process, with the level of `config`.
    ///
    /// # Panics
    /// When the process already has one.
    pub fn start(config: &Config, outputs: Vec<Output>) -> Log {
        let (filter, handle) = reload::Layer::new(config.log_level.filter());
        Registry::default().with(outputs).with(filter).init();
        Log(handle)
    }

    /// Takes over each change of the level.
    pub async fn follow(self, mut levels: watch::Receiver<LogLevel>) {
        while levels.changed().await.is_ok() {
            let filter = levels.borrow_and_update().filter();
            // It fails only when the subscriber is gone.
            let _ = self.0.reload(filter);
        }
    }
}

/// Standard error, in the format of `config`.
pub fn to_standard_error(config: &Config) -> Output {
    let is_colored = HAS_ANSI_TERMINALS && stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    to_writer(config, stderr, is_colored)
}

/// Like [`to_standard_error`], with another destination.
pub fn to_writer(
    config: &Config,
    writer: impl for<'w> MakeWriter<'w> + Send + Sync + 'static,
    is_colored: bool,
) -> Output {
    // When standard error is closed, log lines are lost. Reporting that error on standard error, too, would panic.
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false);
    match config.log_format {
        LogFormat::Human => {
            lines.with_ansi(is_colored).with_target(false).compact().fmt_fields(OneLine).boxed()
        }
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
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
