//! The password that clients of a port must give.
//!
//! Contract: it is never shown (`Debug` hides it), and comparing it with a client's input takes a time that depends on that input alone.

use parking_lot::RwLock;
use std::convert::Infallible;
use std::fmt;
use std::hint::black_box;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};

/// A password; an empty one means that none is required.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Password(Vec<u8>);

impl Password {
    /// Whether no password is required.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The password itself.
    #[must_use]
    pub fn reveal(&self) -> &[u8] {
        &self.0
    }

    /// Whether `given` is the password.
    fn matches(&self, given: &[u8]) -> bool {
        let mut difference = self.0.len() ^ given.len();
        let mut own = self.0.iter().cycle();
        for &byte in given {
            difference |= usize::from(byte ^ own.next().copied().unwrap_or(0));
            difference = black_box(difference);
        }
        difference == 0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "\"\"" } else { "(hidden)" })
    }
}

impl From<&[u8]> for Password {
    fn from(bytes: &[u8]) -> Password {
        Password(bytes.to_vec())
    }
}

impl From<String> for Password {
    fn from(text: String) -> Password {
        Password(text.into_bytes())
    }
}

impl FromStr for Password {
    type Err = Infallible;
    fn from_str(text: &str) -> Result<Password, Infallible> {
        Ok(Password(text.as_bytes().to_vec()))
    }
}

/// `requirepass` of a port, which CONFIG SET can change at any time.
#[derive(Debug, Default)]
pub struct RequirePass {
    password: RwLock<Password>,
    /// The same without the lock, because every request of an unauthenticated client needs it.
    is_set: AtomicBool,
}

impl RequirePass {
    pub(crate) fn new(password: Password) -> RequirePass {
        let is_set = AtomicBool::new(!password.is_empty());
        RequirePass { password: RwLock::new(password), is_set }
    }

    /// Whether clients must give a password.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Whether `given` is the password, or none is required.
    pub fn admits(&self, given: &[u8]) -> bool {
        let password = self.password.read();
        password.is_empty() || password.matches(given)
    }

    /// The current password.
    pub(crate) fn get(&self) -> Password {
        self.password.read().clone()
    }

    /// Sets the password. As in Redis, clients that are connected already need not give it.
    pub(crate) fn set(&self, password: Password) {
        let mut current = self.password.write();
        self.is_set.store(!password.is_empty(), Ordering::Release);
        *current = password;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_password_itself_is_admitted() {
        let required = RequirePass::new("secret".parse().unwrap());
        assert!(required.is_set());
        assert!(required.admits(b"secret"));
        for given in [&b""[..], b"s", b"Secret", b"secre", b"secrets", b"secretsecret", b"secret\0"] {
            assert!(!required.admits(given), "{given:?}");
        }
        required.set(Password::default());
        assert!(!required.is_set() && required.admits(b"anything"));
        required.set(Password::from(&b"\0\xff"[..]));
        assert!(required.admits(b"\0\xff") && !required.admits(b"\0"));
    }

    #[test]
    fn a_password_is_not_shown() {
        let required = RequirePass::new("secret".parse().unwrap());
        assert!(!format!("{required:?}").contains("secret"));
    }
}
