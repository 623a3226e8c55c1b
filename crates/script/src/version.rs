//! The versions of Redis whose scripting environment the interpreter provides.

/// The version of Redis that a script sees. 7.0 is frozen, because logs of level 1 hold scripts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum RedisVersion {
    /// 7.0.15.
    V7_0,
    /// 8.6.0.
    #[default]
    V8_6,
}

impl RedisVersion {
    /// The number of versions.
    pub const COUNT: usize = 2;

    /// Whether scripts get the libraries, number format and error messages of Redis 8.6.
    pub(crate) fn has_8_6(self) -> bool {
        self >= RedisVersion::V8_6
    }
}
