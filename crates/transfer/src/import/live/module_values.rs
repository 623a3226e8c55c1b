//! Compares JSON documents and probabilistic values by their DUMP payloads, because no read shows the whole state of a sketch.
//!
//! Payloads of equal values differ: JSON is text or CBOR, strings may be compressed, and a Top-K heap contains pointers. So each
//! payload is decoded, and encoded again as Kvorum would. DUMP has already merged the buffer of a t-digest.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Once;

use kvorum_keyspace::{ModuleField, ModuleKind, ModuleSink};
use kvorum_resp::client::BlockingClient;

use super::scan::read_dump;
use crate::error::Result;
use crate::format::number;
use crate::format::value::Value;
use crate::net::connection::Connection;
use crate::report::{quoted, warn};

/// Which integer field of a t-digest counts its compressions, a statistic that reads change in RedisBloom.
const COMPRESSIONS_FIELD: usize = 3;
/// The error that is allowed for RedisJSON's number parser, in units of the last place.
const PARSER_ULPS: u64 = 4;
/// The significant bits of the types in which RedisJSON stores float arrays: bfloat16, half and single precision.
const NARROW_PRECISIONS: [u32; 3] = [8, 11, 24];

/// Reads the reply to DUMP for a key that is expected to have this type.
pub(super) fn fingerprint(client: &mut BlockingClient, key: &[u8], kind: ModuleKind) -> Result<u64> {
    let mut hasher = FieldHasher::new(kind);
    let is_decodable = read_canonical(client, key, kind, &mut hasher)?;
    // An undecodable value matches nothing, so the cutover hands it to the copier, which skips or rejects it.
    Ok(if is_decodable { hasher.state.finish() } else { rand::random() })
}

/// The compact text of a document; `None` if the key is missing, has another type or cannot be decoded.
pub(super) fn document_text(connection: &mut Connection, key: &[u8]) -> Result<Option<Vec<u8>>> {
    connection.client.queue(&[b"DUMP", key]);
    let mut fields: Vec<ModuleField> = Vec::new();
    read_canonical(&mut connection.client, key, ModuleKind::Json, &mut fields)?;
    Ok(if let Some(ModuleField::Text(text)) = fields.pop() { Some(text) } else { None })
}

/// Returns false if the value cannot be decoded. Writes no field then, or if the key is missing or has another type.
fn read_canonical(
    client: &mut BlockingClient,
    key: &[u8],
    kind: ModuleKind,
    sink: &mut dyn ModuleSink,
) -> Result<bool> {
    let value = read_dump(client)?.filter(|value| value.module_kind() == Some(kind));
    if let Some(Value::Dump(dump)) = value
        && let Some(reason) = dump.write_canonical(sink)?
    {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| warn(format_args!("cannot compare {reason}; first key: {}", quoted(key))));
        return Ok(false);
    }
    Ok(true)
}

struct FieldHasher {
    state: DefaultHasher,
    kind: ModuleKind,
    integers: usize,
}

impl FieldHasher {
    fn new(kind: ModuleKind) -> FieldHasher {
        FieldHasher { state: DefaultHasher::new(), kind, integers: 0 }
    }
}

impl ModuleSink for FieldHasher {
    fn unsigned(&mut self, numbers: &[u64]) {
        for number in numbers {
            if self.kind != ModuleKind::TDigest || self.integers != COMPRESSIONS_FIELD {
                number.hash(&mut self.state);
            }
            self.integers += 1;
        }
    }

    fn double(&mut self, number: f64) {
        number.to_bits().hash(&mut self.state);
    }

    fn text(&mut self, text: &[u8]) {
        self.text_parts(text.len(), &mut std::iter::once(text));
    }

    fn text_parts(&mut self, len: usize, parts: &mut dyn Iterator<Item = &[u8]>) {
        len.hash(&mut self.state);
        for part in parts {
            self.state.write(part);
        }
    }
}

/// Whether two compact documents differ only in the way that RedisJSON rounds floats. No export can prevent that.
pub(super) fn is_rounded_copy(mut original: &[u8], mut copy: &[u8]) -> bool {
    while !original.is_empty() && !copy.is_empty() {
        let expected = take_token(&mut original);
        let found = take_token(&mut copy);
        if expected != found && !float(expected).zip(float(found)).is_some_and(|(a, b)| is_rounded(a, b)) {
            return false;
        }
    }
    original.is_empty() && copy.is_empty()
}

/// Takes a string, a number, or one other byte from a text that is not empty.
fn take_token<'a>(text: &mut &'a [u8]) -> &'a [u8] {
    let len = if text[0] == b'"' {
        let mut end = 1;
        while let Some(byte) = text.get(end).filter(|byte| **byte != b'"') {
            end += if *byte == b'\\' { 2 } else { 1 };
        }
        end + 1
    } else {
        text.iter().take_while(|byte| b"0123456789+-.e".contains(byte)).count()
    };
    let (token, rest) = text.split_at(len.clamp(1, text.len()));
    *text = rest;
    token
}

/// `None` also for an integer, which must be exact.
fn float(token: &[u8]) -> Option<f64> {
    number(token).filter(|_| token.contains(&b'.') || token.contains(&b'e'))
}

/// A number that fits a narrow type comes back as a shorter decimal that rounds to it in that type.
fn is_rounded(original: f64, copy: f64) -> bool {
    let ulps = original.to_bits().abs_diff(copy.to_bits());
    let is_narrowed = |precision: u32| {
        let unused_bits = f64::MANTISSA_DIGITS - precision;
        original.to_bits().trailing_zeros() >= unused_bits && ulps <= 1 << (unused_bits - 1)
    };
    let is_shorter = format!("{copy:e}").len() < format!("{original:e}").len();
    ulps <= PARSER_ULPS || is_shorter && NARROW_PRECISIONS.into_iter().any(is_narrowed)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::format::input::Input;
    use crate::format::rdb::{Reader, Record};
    use crate::format::value::Values;

    fn fingerprints(file: &[u8]) -> BTreeMap<String, u64> {
        let mut input = Input::with_checksum(file);
        let mut reader = Reader::open(&mut input, Values::Keep).unwrap();
        let mut found = BTreeMap::new();
        while let Some(Record::Key(entry)) = reader.next().unwrap() {
            if let (Some(kind), Value::Dump(dump)) = (entry.value.module_kind(), &entry.value) {
                let mut hasher = FieldHasher::new(kind);
                assert_eq!(dump.write_canonical(&mut hasher).unwrap(), None);
                found.insert(String::from_utf8(entry.key).unwrap(), hasher.state.finish());
            }
        }
        found
    }

    #[test]
    fn fingerprints_depend_on_the_content_and_not_on_the_payload() {
        let newer = fingerprints(include_bytes!("../../../tests/data/modules-8.8/dump.rdb"));
        let older = fingerprints(include_bytes!("../../../tests/data/modules-7.4/dump.rdb"));
        // CBOR against text, and heaps with different pointers.
        for key in ["json:string", "json:numbers", "topk:part", "td:small"] {
            assert_eq!(newer[key], older[key], "{key}");
        }
        // These differ in one element.
        assert_ne!(newer["json:arrays"], older["json:arrays"]);
        assert_eq!(older.values().collect::<BTreeSet<_>>().len(), older.len());
    }

    #[test]
    fn only_the_rounding_of_floats_is_tolerated() {
        for (original, copy, expected) in [
            (r#"{"a\"":[true,0.30000000000000004]}"#, r#"{"a\"":[true,0.3]}"#, true),
            ("[0.10000000149011612,0.60009765625]", "[0.1,0.6]", true),
            ("0.100000001", "0.1", false),
            ("1.0", "1.001", false),
            ("1.0", "-1.0", false),
            ("1.0", "1", false),
            ("9007199254740993", "9007199254740992", false),
            (r#""\"0.30000000000000004""#, r#""\"0.3""#, false),
            ("[0.5]", "[0.5,1]", false),
        ] {
            assert_eq!(is_rounded_copy(original.as_bytes(), copy.as_bytes()), expected, "{original} {copy}");
        }
    }
}
