//! Byte arrays as lower-case hex, for ids and secrets in JSON (`#[serde(with = "hex")]`).

use serde::{Deserialize, Deserializer, Serializer, de::Error};

pub(crate) use ::hex::encode;

/// Exactly `N` bytes from `2 * N` lower-case digits. Each value has only one spelling, so texts can be compared like
/// values.
pub(crate) fn decode<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    if text.iter().any(u8::is_ascii_uppercase) {
        return None;
    }
    let mut bytes = [0; N];
    ::hex::decode_to_slice(text, &mut bytes).ok()?;
    Some(bytes)
}

pub(crate) fn serialize<const N: usize, S: Serializer>(bytes: &[u8; N], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&encode(bytes))
}

pub(crate) fn deserialize<'de, const N: usize, D: Deserializer<'de>>(from: D) -> Result<[u8; N], D::Error> {
    let text = String::deserialize(from)?;
    decode(text.as_bytes()).ok_or_else(|| D::Error::custom(format_args!("expected {} hex digits", 2 * N)))
}
