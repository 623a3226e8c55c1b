//! The fields of INFO.

use std::str::FromStr;

use super::connection::Connection;
use crate::error::Result;

pub(crate) struct Info(String);

impl Info {
    /// Asks for one section at a time, as Redis before 7.0 requires. A server that hides INFO has no fields.
    pub(crate) fn read(connection: &mut Connection, sections: &[&str]) -> Result<Info> {
        let mut text = String::new();
        for section in sections {
            text.extend(connection.call_if_allowed(&["INFO", *section])?.map(|reply| reply.text()));
        }
        Ok(Info(text))
    }

    pub(crate) fn text(&self, field: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).map(str::trim_end)
    }

    pub(crate) fn number<T: FromStr>(&self, field: &str) -> Option<T> {
        self.text(field)?.parse().ok()
    }

    /// A limit for which 0 means none.
    pub(crate) fn limit(&self, field: &str) -> Option<u64> {
        self.number(field).filter(|limit| *limit > 0)
    }

    /// The clock in the section `server`; 0 before Redis 6.2.
    pub(crate) fn time_ms(&self) -> u64 {
        self.number::<u64>("server_time_usec").unwrap_or(0) / 1000
    }
}
