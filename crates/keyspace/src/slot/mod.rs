//! Hash slots of Redis Cluster: CRC16 (XMODEM) of the key or of its hash tag, modulo 16384.
//! Source: the Redis Cluster specification, "Key distribution model".

pub(crate) mod pinned;

use std::fmt;

/// Number of hash slots in every cluster.
pub const SLOTS: u16 = 16384;

/// A hash slot, `0..16384`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(u16);

impl Slot {
    /// Slot 0. Its owner runs commands without keys, and coordinates cross-slot requests.
    pub const FIRST: Slot = Slot(0);

    /// The slot with this number, or `None` when it is 16384 or more.
    pub const fn new(number: u16) -> Option<Slot> {
        if number < SLOTS { Some(Slot(number)) } else { None }
    }

    /// The slot's number, `0..16384`.
    pub const fn number(self) -> u16 {
        self.0
    }

    /// The slot's number as an index.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The slot of a key. When the part between the first `{` and the next `}` is not empty, only that part is
/// hashed.
pub fn slot_of(key: &[u8]) -> Slot {
    Slot(crc16(hash_tag(key)) % SLOTS)
}

/// The part of a key that is hashed for its slot.
pub(crate) fn hash_tag(key: &[u8]) -> &[u8] {
    if lacks_brace(key) {
        return key;
    }
    let Some(open) = memchr::memchr(b'{', key) else { return key };
    let rest = &key[open + 1..];
    match rest.iter().position(|&b| b == b'}') {
        Some(0) | None => key,
        Some(close) => &rest[..close],
    }
}

/// Whether a key of 8 to 16 bytes has no `{`. `memchr` would compare its bytes one by one.
fn lacks_brace(key: &[u8]) -> bool {
    const ONES: u64 = u64::MAX / 0xff;
    let lacks = |word: &[u8; 8]| {
        let differences = u64::from_le_bytes(*word) ^ (ONES * u64::from(b'{'));
        differences.wrapping_sub(ONES) & !differences & (ONES << 7) == 0
    };
    key.len() <= 16 && key.first_chunk().is_some_and(lacks) && key.last_chunk().is_some_and(lacks)
}

/// `CRC16_TABLES[n][byte]` is the checksum of a byte that `n` zero bytes follow. With eight tables, the bytes of a block need not
/// wait for each other ("slicing by 8": Kounavis and Berry, 2005).
const CRC16_TABLES: [[u16; 256]; 8] = {
    let mut tables = [[0u16; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
            bit += 1;
        }
        tables[0][byte] = crc;
        byte += 1;
    }
    let mut zeros = 1;
    while zeros < 8 {
        let mut byte = 0;
        while byte < 256 {
            let crc = tables[zeros - 1][byte];
            tables[zeros][byte] = (crc << 8) ^ tables[0][(crc >> 8) as usize];
            byte += 1;
        }
        zeros += 1;
    }
    tables
};

fn crc16(bytes: &[u8]) -> u16 {
    let of = |zeros: usize, byte: u8| CRC16_TABLES[zeros][usize::from(byte)];
    let (blocks, rest) = bytes.as_chunks::<8>();
    let crc = blocks.iter().fold(0u16, |crc, &[a, b, c, d, e, f, g, h]| {
        let [high, low] = crc.to_be_bytes();
        of(7, a ^ high) ^ of(6, b ^ low) ^ of(5, c) ^ of(4, d) ^ of(3, e) ^ of(2, f) ^ of(1, g) ^ of(0, h)
    });
    rest.iter().fold(crc, |crc, &byte| (crc << 8) ^ of(0, (crc >> 8) as u8 ^ byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_and_single_bytes_give_the_same_checksum() {
        let bytes: Vec<u8> = (0..100).map(|n: u8| n.wrapping_mul(37) ^ 0x5a).collect();
        for end in 0..bytes.len() {
            let slowly = bytes[..end]
                .iter()
                .fold(0u16, |crc, &byte| (crc << 8) ^ CRC16_TABLES[0][usize::from((crc >> 8) as u8 ^ byte)]);
            assert_eq!(crc16(&bytes[..end]), slowly, "{end} bytes");
        }
    }

    #[test]
    fn a_tag_is_found_at_every_place_among_any_bytes() {
        for filler in (0..=u8::MAX).filter(|byte| *byte != b'{') {
            for (before, after) in (0..20).flat_map(|before| (0..10).map(move |after| (before, after))) {
                let key = [vec![filler; before], b"{t}".to_vec(), vec![filler; after]].concat();
                assert_eq!(hash_tag(&key), b"t", "{key:?}");
            }
        }
    }

    #[test]
    fn known_slots() {
        for (key, slot) in [("foo", 12182), ("bar", 5061), ("123456789", 12739), ("", 0)] {
            assert_eq!(slot_of(key.as_bytes()).number(), slot, "{key}");
        }
    }

    #[test]
    fn only_a_filled_hash_tag_counts() {
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"foo{bar}{zap}"), slot_of(b"bar"));
        assert_ne!(slot_of(b"foo{}bar"), slot_of(b"bar"));
        assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
    }
}
