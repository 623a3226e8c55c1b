//! A `user` line of a redis.conf or an ACL file. `kvorum-connection` interprets its rules.

use std::fmt;

/// The definition of one ACL user.
#[derive(Clone, PartialEq, Eq)]
pub struct UserLine {
    /// `FILE:LINE`.
    pub place: String,
    /// All words of the line, including `user`.
    pub words: Vec<Vec<u8>>,
}

/// Omits the words, which may contain passwords.
impl fmt::Debug for UserLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.place)
    }
}
