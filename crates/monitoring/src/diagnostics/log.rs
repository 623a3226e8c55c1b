//! The newest lines of this process's log, without the text that clients have sent.

use super::{OMITTED, redact_text};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::io;
use tracing::field::{Field, Visit};

const MAX_LINES: usize = 1000;
const MAX_LINE_BYTES: usize = 1024;

/// The text fields that only the server fills. Any other one is omitted, so a new field is safe by default.
const OWN_FIELDS: &str = "addr address by cause cluster cluster_id damage dir doubt end error file folder from group held \
    host id lane late limit limited_by path peer port read_mode reason reasons remedy replica request server settings shard \
    side slots source step target to version why";

static LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Keeps each write as one line. Its fields must come from [`write_log_fields`].
#[derive(Default)]
pub struct RecentLog;

impl RecentLog {
    pub(super) fn lines() -> Vec<String> {
        LINES.lock().iter().cloned().collect()
    }
}

impl io::Write for RecentLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_LINE_BYTES)]).trim_end().to_owned();
        let mut lines = LINES.lock();
        if lines.len() == MAX_LINES {
            lines.pop_front();
        }
        lines.push_back(line);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Formats the fields that `record` passes to its visitor, for [`RecentLog`].
pub fn write_log_fields(record: impl FnOnce(&mut dyn Visit)) -> String {
    let mut fields = Fields(String::new());
    record(&mut fields);
    fields.0
}

struct Fields(String);

impl Fields {
    fn add(&mut self, field: &Field, value: impl fmt::Display) {
        let _ = write!(self.0, " {field}={value}");
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = || redact_text(&format!("{value:?}"));
        match field.name() {
            // A second one is a field of that name, as in DEBUG LOG.
            "message" if self.0.is_empty() => self.0 = text(),
            // An audit record has the arguments, too.
            "command" => self.add(field, text().split(' ').next().unwrap_or_default()),
            name if OWN_FIELDS.split(' ').any(|own| own == name) => self.add(field, text()),
            _ => self.add(field, OMITTED),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn the_log_keeps_its_newest_lines_within_a_limit() {
        for number in 0..=MAX_LINES {
            RecentLog.write_all(format!("{number} {}\n", "x".repeat(MAX_LINE_BYTES)).as_bytes()).unwrap();
        }
        let lines = RecentLog::lines();
        assert_eq!((lines.len(), lines[0].len(), &lines[0][..3]), (MAX_LINES, MAX_LINE_BYTES, "1 x"));
    }
}
