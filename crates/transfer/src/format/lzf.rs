//! Decompresses LZF, with which Redis compresses strings.

/// Three bytes of a reference stand for at most 264.
const MOST_RATIO: usize = 88;

/// The `len` bytes that `input` stands for, or `None` when it is malformed.
pub(super) fn decompress(mut input: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(len.min(input.len() * MOST_RATIO));
    while let Some(control) = input.split_off_first().map(|byte| usize::from(*byte)) {
        match control >> 5 {
            0 => output.extend_from_slice(input.split_off(..control + 1)?),
            short => {
                let more = if short == 7 { usize::from(*input.split_off_first()?) } else { 0 };
                let distance = ((control & 0x1f) << 8 | usize::from(*input.split_off_first()?)) + 1;
                let from = output.len().checked_sub(distance)?;
                // A reference may reach into the bytes that it produces.
                (from..from + short + more + 2).for_each(|index| output.push(output[index]));
            }
        }
        if output.len() > len {
            return None;
        }
    }
    (output.len() == len).then_some(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_repeat_bytes_and_stay_within_them() {
        assert_eq!(decompress(b"\x01ab\x40\x01", 6).unwrap(), b"ababab");
        assert_eq!(decompress(b"\x00a\xe0\x01\x00", 11).unwrap(), [b'a'; 11]);
        for (input, len) in [(&b"\x01ab\x40\x02"[..], 6), (b"\x02ab", 3), (b"\x01ab", 1), (b"\x01ab", 3)] {
            assert_eq!(decompress(input, len), None);
        }
    }
}
