//! Random floats and payloads, many of them hostile.

use kvorum_testkit::random::Random;

fn below(random: &mut Random, bound: usize) -> usize {
    random.below(bound as u64) as usize
}

/// A float with random digits.
pub fn float(random: &mut Random) -> Vec<u8> {
    let mut text = String::new();
    if below(random, 3) == 0 {
        text.push('-');
    }
    let (whole, places) = (below(random, 22), below(random, 22));
    (0..=whole).for_each(|_| text.push(char::from(b'0' + below(random, 10) as u8)));
    if places > 0 {
        text.push('.');
        (0..places).for_each(|_| text.push(char::from(b'0' + below(random, 10) as u8)));
    }
    if below(random, 4) == 0 {
        text.push_str(&format!("e{}{}", ["", "-", "+"][below(random, 3)], below(random, 30)));
    }
    text.into_bytes()
}

/// A payload for RESTORE: a dump, whole or damaged, or random bytes with a valid checksum.
pub fn payload(random: &mut Random, dumped: &[Vec<u8>]) -> Vec<u8> {
    let mut payload = match dumped.is_empty() {
        false => dumped[below(random, dumped.len())].clone(),
        true => Vec::new(),
    };
    // Redis believes damaged hashes, and may crash later.
    if payload.first().is_some_and(|kind| *kind != 0) {
        return payload;
    }
    match below(random, 8) {
        0 => {
            if let Some(at) = (!payload.is_empty()).then(|| below(random, payload.len())) {
                payload[at] ^= 1 << below(random, 8);
            }
            return payload;
        }
        1 => {
            payload.truncate(below(random, payload.len() + 1));
            return payload;
        }
        2..4 => return payload,
        4..6 => {
            // A string with a random head.
            let heads = [
                0x00, 0x05, 0x3f, 0x40, 0x80, 0x81, 0x82, 0xbf, 0xc0, 0xc1, 0xc2, 0xc3, 0xc3, 0xc3, 0xc4,
                0xff,
            ];
            payload = vec![0, heads[below(random, heads.len())]];
            (0..below(random, 30)).for_each(|_| {
                let byte = if below(random, 2) == 0 { below(random, 40) } else { below(random, 256) };
                payload.push(byte as u8);
            });
        }
        6 => payload = vec![[8, 20, 0xf0, 0xff][below(random, 4)], 1, b'a'],
        // A dump with one changed byte and a valid checksum.
        _ => {
            payload.truncate(payload.len().saturating_sub(10));
            if payload.len() > 1 {
                let at = 1 + below(random, payload.len() - 1);
                payload[at] = below(random, 256) as u8;
            }
        }
    }
    let version = if below(random, 10) == 0 { 15u16 } else { 1 + below(random, 10) as u16 };
    super::payload::signed(&payload, version)
}
