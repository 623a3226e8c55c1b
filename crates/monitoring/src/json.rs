//! Lenient deserialization, for JSON from servers of other versions.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

/// Reads a value that this version does not know, such as a new enum variant, as the default.
pub(crate) fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(serde_json::Value::deserialize(deserializer)?).unwrap_or_default())
}
