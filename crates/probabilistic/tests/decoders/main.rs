//! Replays the corpus of the fuzz target `probabilistic`, as it is and with random mutations.

mod check;

use proptest::prelude::*;
use std::collections::BTreeMap;
use std::fs;

fn corpus() -> std::io::Result<BTreeMap<String, Vec<u8>>> {
    let mut inputs = BTreeMap::new();
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus/probabilistic"))? {
        let file = file?;
        inputs.insert(file.file_name().to_string_lossy().into_owned(), fs::read(file.path())?);
    }
    Ok(inputs)
}

#[test]
fn both_formats_of_every_type_decode() {
    let mut corpus = corpus().unwrap();
    corpus.retain(|_, input| check::decode_and_use(input) > 0);
    for name in ["bloom", "cuckoo", "count-min", "top-k", "t-digest"] {
        for format in ["rdb", "chunks"] {
            assert!(corpus.contains_key(&format!("{name}-{format}")), "{name}-{format}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn mutated_inputs_are_rejected_or_usable(
        mut input in prop::sample::select(Vec::from_iter(corpus().unwrap().into_values())),
        edits in prop::collection::vec((any::<prop::sample::Index>(), prop_oneof![0..3_u8, any::<u8>()]), 1..4),
    ) {
        for (index, byte) in edits {
            *index.get_mut(&mut input) = byte;
        }
        check::decode_and_use(&input);
    }
}
