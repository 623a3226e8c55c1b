//! The decoders and the path parser on valid, malformed and mutated input.

use super::properties::{check_document, check_path, chunks, from_chunks, from_rdb};
use super::{Random, list, nested, parse, text};
use kvorum_value::DecodeError;
use std::fs;

/// Checks the inputs of a fuzz target, and mutations of them.
fn mutate(target: &str, rounds: usize, check: fn(&[u8]) -> bool) {
    let files = fs::read_dir(format!("{}/../../fuzz/corpus/{target}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let mut seeds: Vec<_> = files.map(|file| fs::read(file.unwrap().path()).unwrap()).collect();
    seeds.sort();
    let alphabet = seeds.concat();
    let random = &mut Random::new(3);
    let mut valid = 0;
    for seed in &seeds {
        check(seed);
        for _ in 0..rounds {
            let mut bytes = seed.clone();
            let at = random.below(bytes.len());
            match random.below(5) {
                0 => bytes.truncate(at),
                1 => _ = bytes.remove(at),
                2 => bytes[at] ^= 1 << random.below(8),
                3 => bytes[at] = random.below(256) as u8,
                _ => bytes.insert(at, alphabet[random.below(alphabet.len())]),
            }
            valid += usize::from(check(&bytes));
        }
    }
    assert!(valid > rounds / 2, "only {valid} mutations are valid");
}

#[test]
fn mutated_paths_are_rejected_or_work() {
    mutate("json_path", 150, check_path);
}

#[test]
fn mutated_documents_are_rejected_or_work() {
    mutate("json_document", 800, check_document);
}

#[test]
fn the_chunk_format_is_frozen() {
    let document = parse(r#"{"a":[null,false,true,63,64,-129,1.5,0.0,18446744073709551615]}"#);
    let expected = b"\x07\x28\0\x81a\x06\x23\0\0\x01\x02\x7f\x08\x40\x09\x7f\xff\x11\0\0\0\0\0\0\xf8\
        \x03\0\0\0\0\0\0\0\0\x04\xff\xff\xff\xff\xff\xff\xff\xff";
    assert_eq!(chunks(&document), expected);
    assert!(chunks(&parse(&format!("[\"{:509}\"]", ""))).starts_with(b"\x19\0\x02\0\0\x05\xfd\x01 "));
    assert!(
        chunks(&parse(&format!("{{\"{:510}\":0}}", ""))).starts_with(b"\x1a\x04\x02\0\0\x18\xfe\x01\0\0 ")
    );
}

#[test]
fn chunks_must_be_canonical() {
    let too_deep = [b"\x06\x7d\x01", &chunks(&parse(&nested(127, "")))[..]].concat();
    let cases: [(&str, &[u8]); 9] = [
        ("long integer", b"\x08\x01"),
        ("long header", b"\x19\0\0\0\0"),
        ("infinity", b"\x03\0\0\0\0\0\0\xf0\x7f"),
        ("not UTF-8", b"\x81\xff"),
        ("repeated name", b"\x07\x04\0\x80\0\x80\0"),
        ("number as name", b"\x07\x02\0\x41\0"),
        ("name without value", b"\x07\x01\0\x80"),
        ("link", b"\x06\x01\0\x3f"),
        ("too deep", &too_deep),
    ];
    for (name, bytes) in cases {
        assert_eq!(from_chunks(bytes).err(), Some(DecodeError::Malformed), "{name}");
    }
}

#[test]
fn narrow_floats_in_typed_arrays_become_their_shortest_decimals() {
    let cbor = b"\x84\xd8\x54\x46\x55\x35\xff\x7b\x01\x80\xda\0\x01\0\0\x42\xcd\x3d\xd8\x55\x44\xcd\xcc\xcc\x3d\xf9\x35\x55";
    assert_eq!(
        text(&from_rdb(4, cbor, 1000).unwrap()),
        "[[0.3333,65504.0,-6e-8],[0.1],[0.1],0.333251953125]"
    );
}

#[test]
fn rdb_values_have_limits() {
    let error = |version, bytes: &[u8]| from_rdb(version, bytes, 1000).unwrap_err();
    assert_eq!(error(2, b"1"), DecodeError::Version(2));
    assert_eq!(error(3, nested(128, "").as_bytes()), DecodeError::Limit("nesting depth"));
    assert_eq!(error(4, &[0x81; 128]), DecodeError::Limit("nesting depth"));
    assert_eq!(error(4, b"\xd8\x54\x42\0\x7c"), DecodeError::Malformed);
    // Both are truncated, so the decoders stop before the end.
    assert_eq!(error(3, format!("[{}", list(0..900)).as_bytes()), DecodeError::OutOfMemory);
    assert_eq!(error(4, &[&[0x9b][..], &[1; 900]].concat()), DecodeError::OutOfMemory);
}
