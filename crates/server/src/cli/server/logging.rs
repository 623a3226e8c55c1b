//! The log of a server: standard error, and the recent lines that `kvorum debug bundle` collects.

use std::fmt;

use tracing::{Level, Metadata};
use tracing_subscriber::Layer;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{FormatFields, Writer};
use tracing_subscriber::fmt::writer::MakeWriterExt;

use kvorum_config::Config;
use kvorum_daemon::logging::{Log, to_standard_error};
use kvorum_monitoring::{RecentLog, write_log_fields};

/// Installs the log subscriber of this process, as `config` sets it.
pub(super) fn start(config: &Config) -> Log {
    let recent = RecentLog::default.with_filter(is_for_bundles);
    let recent =
        tracing_subscriber::fmt::layer().with_writer(recent).with_ansi(false).fmt_fields(WithoutData);
    Log::start(config, vec![to_standard_error(config), recent.boxed()])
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
