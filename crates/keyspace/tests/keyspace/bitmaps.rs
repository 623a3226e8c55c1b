//! The events of BITFIELD. `tests/scripts/bitmap` has the replies.

use crate::support::Bare;

#[test]
fn only_a_successful_write_is_a_setbit_event() {
    let mut bare = Bare::new();
    bare.keyspace.keep_effects(true);
    for (operations, length, expected) in [
        ("SET u4 8 16", 2, &["new", "bitfield"][..]),
        ("INCRBY u4 16 16 GET u4 0", 3, &["bitfield"]),
        ("SET u4 0 16 SET u4 24 0", 4, &["setbit"]),
        ("SET u4 0 16", 4, &[]),
    ] {
        bare.line(&format!("BITFIELD k OVERFLOW FAIL {operations}"));
        let events: Vec<_> = bare.keyspace.take_effects().iter().map(|effect| effect.event).collect();
        assert_eq!(events, expected, "{operations}");
        assert_eq!(bare.line("STRLEN k"), format!("(integer) {length}"));
    }
}
