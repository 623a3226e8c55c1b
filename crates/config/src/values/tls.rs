//! The values of `tls` and `tls-auth-clients`.

use super::live::one_of;
use std::fmt;
use std::str::FromStr;

/// Declares a setting that is one of some words.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl FromStr for $name {
            type Err = String;
            fn from_str(text: &str) -> Result<$name, String> {
                Ok([$($name::$variant),*][one_of(&[$($word),*], text)?])
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str([$($word),*][*self as usize])
            }
        }
    };
}

pub(super) use words;

words! {
    /// Whether the ports for clients speak TLS.
    TlsMode {
        /// They do not.
        Off = "off",
        /// The first byte of a connection decides.
        Optional = "optional",
        /// Connections without it are refused.
        Required = "required",
    }
}

words! {
    /// Whether clients with TLS need a certificate.
    AuthClients {
        /// They are not asked for one.
        No = "no",
        /// They need one.
        Yes = "yes",
        /// One that they show must be valid.
        Optional = "optional",
        /// They need one when an authority is set.
        Auto = "auto",
    }
}
