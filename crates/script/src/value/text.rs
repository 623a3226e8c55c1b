//! Strings: those of the image and of the script, which are constant, and those that a call makes.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::value::StringId;

/// The bytes of a string, with the hash as soon as somebody needed it.
#[derive(Debug, Default)]
pub(crate) struct Text {
    bytes: Box<[u8]>,
    /// Zero when not yet computed. Two threads may compute it at the same time and store the same number.
    hash: AtomicU32,
}

impl Text {
    pub(crate) fn new(bytes: impl Into<Box<[u8]>>) -> Text {
        Text { bytes: bytes.into(), hash: AtomicU32::new(0) }
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    #[inline]
    pub(crate) fn hash(&self) -> u32 {
        match self.hash.load(Ordering::Relaxed) {
            0 => {
                let hash = hash_bytes(&self.bytes);
                self.hash.store(hash, Ordering::Relaxed);
                hash
            }
            hash => hash,
        }
    }
}

/// Never zero. Only speed and the count of work depend on it, never an order; every byte counts, so similar strings do not collide.
pub(crate) fn hash_bytes(bytes: &[u8]) -> u32 {
    let mut state = 0x9e37_79b9_7f4a_7c15 ^ bytes.len() as u64;
    let (words, rest) = bytes.as_chunks();
    for word in words {
        state = mix(state ^ u64::from_le_bytes(*word));
    }
    let mut word = 0;
    for &byte in rest {
        word = word << 8 | u64::from(byte);
    }
    state = mix(state ^ word);
    ((state >> 32) as u32 ^ state as u32).max(1)
}

/// Both halves of a 128-bit product, so that every bit of the input changes the whole result.
#[inline]
pub(crate) fn mix(word: u64) -> u64 {
    let product = u128::from(word) * 0xa076_1d64_78bd_642f_u128;
    (product >> 64) as u64 ^ product as u64
}

/// All strings that a call can see. The numbers of the image's strings come first, then the script's, then the call's own.
pub(crate) struct Texts<'s> {
    image: &'s [Text],
    script: &'s [Text],
    /// The number of the first string of the call.
    first: u32,
    pub(crate) own: Vec<Text>,
    pub(crate) free: Vec<u32>,
}

impl<'s> Texts<'s> {
    pub(crate) fn new(image: &'s [Text], script: &'s [Text]) -> Texts<'s> {
        Texts {
            image,
            script,
            first: (image.len() + script.len()) as u32,
            own: Vec::with_capacity(16),
            free: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn text(&self, id: StringId) -> &Text {
        match id.0.checked_sub(self.first) {
            Some(own) => &self.own[own as usize],
            None => self.constant(id),
        }
    }

    fn constant(&self, id: StringId) -> &Text {
        let id = id.0 as usize;
        match id.checked_sub(self.image.len()) {
            Some(script) => &self.script[script],
            None => &self.image[id],
        }
    }

    #[inline]
    pub(crate) fn bytes(&self, id: StringId) -> &[u8] {
        self.text(id).bytes()
    }

    #[inline]
    pub(crate) fn equal(&self, a: StringId, b: StringId) -> bool {
        a == b || self.bytes(a) == self.bytes(b)
    }

    pub(crate) fn add(&mut self, text: Text) -> StringId {
        let place = match self.free.pop() {
            Some(place) => {
                self.own[place as usize] = text;
                place
            }
            None => {
                self.own.push(text);
                (self.own.len() - 1) as u32
            }
        };
        StringId(self.first + place)
    }

    /// The number of the first string of the call.
    pub(crate) fn first(&self) -> u32 {
        self.first
    }

    /// The place of a string of the call; `None` for a constant.
    pub(crate) fn place(&self, id: StringId) -> Option<usize> {
        id.0.checked_sub(self.first).map(|place| place as usize)
    }
}

/// The part of a string that counts where Redis treats it as a C string.
pub(crate) fn until_nul(text: &[u8]) -> &[u8] {
    text.split(|&byte| byte == 0).next().unwrap_or_default()
}
