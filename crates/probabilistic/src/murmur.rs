//! Austin Appleby's MurmurHash2, in its little-endian form on every platform. Stored values depend on these results.

/// The 32-bit MurmurHash2.
#[inline]
pub(crate) fn murmur2(bytes: &[u8], seed: u32) -> u32 {
    const FACTOR: u32 = 0x5bd1_e995;
    let (words, rest) = bytes.as_chunks::<4>();
    let mut hash = seed ^ bytes.len() as u32;
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (word ^ word >> 24).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        hash = (hash ^ partial_word(rest) as u32).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> 13).wrapping_mul(FACTOR);
    hash ^ hash >> 15
}

/// MurmurHash64A, which Redis uses for filters and HyperLogLogs.
#[inline]
pub fn murmur64a(bytes: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    const SHIFT: u32 = 47;
    let (words, rest) = bytes.as_chunks::<8>();
    let mut hash = seed ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    for word in words {
        let word = u64::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = (hash ^ (word ^ word >> SHIFT).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        hash = (hash ^ partial_word(rest)).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> SHIFT).wrapping_mul(FACTOR);
    hash ^ hash >> SHIFT
}

#[inline]
fn partial_word(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SMHasher's verification value: the hash of the hashes of 256 keys of increasing length.
    fn verification(hash: fn(&[u8], u32) -> Vec<u8>) -> Vec<u8> {
        let key: Vec<u8> = (0..=255).collect();
        let hashes: Vec<u8> = (0..256).flat_map(|len| hash(&key[..len], 256 - len as u32)).collect();
        hash(&hashes, 0)[..4].to_vec()
    }

    #[test]
    fn hashes_have_the_published_verification_values() {
        let narrow = verification(|key, seed| murmur2(key, seed).to_le_bytes().to_vec());
        assert_eq!(narrow, 0x2786_4c1e_u32.to_le_bytes());
        let wide = verification(|key, seed| murmur64a(key, seed.into()).to_le_bytes().to_vec());
        assert_eq!(wide, 0x1f0d_3804_u32.to_le_bytes());
    }
}
