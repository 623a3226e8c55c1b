//! Conversions between values and bytes: JSON text, the CBOR of RDB files, and snapshot chunks.

pub(crate) mod cbor;
pub(crate) mod chunks;
pub(crate) mod parse;
pub(crate) mod print;
