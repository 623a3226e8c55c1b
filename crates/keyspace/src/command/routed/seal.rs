//! Authenticated encryption of a script's source, with ChaCha20-Poly1305.
//!
//! The format is `salt ciphertext tag`, and the key is HKDF-SHA256 of the cluster's secret hash seed. This
//! crate has no source of randomness, so the salt is the SHA-256 of the source. Like the script's public
//! SHA-1, it can only confirm a guess. Each key encrypts one plaintext, so the nonce is constant.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use ring::hkdf::{HKDF_SHA256, Salt};

const KEY_INFO: &[&[u8]] = &[b"kvorum script export 1"];

pub(super) fn seal(seed: &[u8], source: &[u8]) -> Vec<u8> {
    let salt = digest(&SHA256, source);
    let (key, nonce) = derive_key(seed, salt.as_ref());
    let mut sealed = [salt.as_ref(), source].concat();
    let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut sealed[SHA256_OUTPUT_LEN..]);
    sealed.extend_from_slice(tag.expect("a script is shorter than 256 GiB").as_ref());
    sealed
}

/// Returns `None` unless [`seal`] produced these bytes with this seed.
pub(super) fn open(seed: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    let (salt, ciphertext) = sealed.split_at_checked(SHA256_OUTPUT_LEN)?;
    let (key, nonce) = derive_key(seed, salt);
    let mut source = ciphertext.to_vec();
    let len = key.open_in_place(nonce, Aad::empty(), &mut source).ok()?.len();
    source.truncate(len);
    Some(source)
}

fn derive_key(seed: &[u8], salt: &[u8]) -> (LessSafeKey, Nonce) {
    let secret = Salt::new(HKDF_SHA256, salt).extract(seed);
    let key = secret.expand(KEY_INFO, &CHACHA20_POLY1305).expect("HKDF can produce 32 bytes");
    (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; NONCE_LEN]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_seal_of_the_same_cluster_opens() {
        let sealed = seal(&[1; 16], b"return 'secret'");
        assert!(!String::from_utf8_lossy(&sealed).contains("secret"));
        assert_eq!(open(&[1; 16], &sealed).unwrap(), b"return 'secret'");
        assert_eq!(open(&[2; 16], &sealed), None);
        for index in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[index] ^= 1;
            assert_eq!(open(&[1; 16], &changed), None);
            assert_eq!(open(&[1; 16], &sealed[..index]), None);
        }
    }
}
