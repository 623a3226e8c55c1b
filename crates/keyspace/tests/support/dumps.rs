//! DUMP payloads from the corpus of the fuzz target `restore`, and a way to corrupt them.

use kvorum_testkit::random::Random;

/// The names of the payloads with this prefix, and their bytes without version and CRC.
pub fn corpus(prefix: &str) -> Vec<(String, Vec<u8>)> {
    let files =
        std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/corpus/restore")).unwrap();
    let mut bodies: Vec<_> = files
        .map(Result::unwrap)
        .map(|file| (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap()))
        .filter(|(name, _)| name.starts_with(prefix))
        .collect();
    bodies.sort();
    assert!(bodies.len() >= 18, "the corpus is where it should be");
    bodies
}

/// Changes one or two bytes behind the type, or cuts the end off.
pub fn damaged(body: &[u8], random: &mut Random) -> Vec<u8> {
    let mut body = body.to_vec();
    for _ in 0..=random.below(2) {
        let at = 1 + random.below(body.len() as u64 - 1) as usize;
        match random.below(10) {
            0 => body.truncate(at + 1),
            1..4 => body[at] = random.below(256) as u8,
            4..6 => body[at] = body[at].wrapping_add([1, 255][random.below(2) as usize]),
            _ => body[at] ^= 1 << random.below(8),
        }
    }
    body
}
