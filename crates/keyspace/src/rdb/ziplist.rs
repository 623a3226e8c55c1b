//! Ziplists and zipmaps, in which older versions of Redis kept small collections. Redis 7.0 still restores them.
//!
//! Formats: <https://github.com/redis/redis/blob/7.0/src/ziplist.c> and `zipmap.c`, the comments at their beginning. Numbers are little-endian
//! except where noted.

use super::listpack::{array, take_bytes};

const END: u8 = 0xff;
/// A length of the element before follows in four bytes.
const LONG: u8 = 0xfe;

/// The elements of a ziplist as texts; `None` if the bytes are no ziplist, or if there are more than `most`.
pub(crate) fn decode(ziplist: &[u8], most: usize) -> Option<Vec<Vec<u8>>> {
    let mut rest = ziplist;
    let len = u32::from_le_bytes(array(&mut rest)?);
    let tail = u32::from_le_bytes(array(&mut rest)?) as usize;
    let count = u16::from_le_bytes(array(&mut rest)?);
    if len as usize != ziplist.len() {
        return None;
    }
    let (mut texts, mut before) = (Vec::new(), 0);
    let mut last = ziplist.len() - rest.len();
    while let [first, ..] = *rest
        && first != END
    {
        let start = ziplist.len() - rest.len();
        let [short] = array(&mut rest)?;
        let said = if short == LONG { u32::from_le_bytes(array(&mut rest)?) as usize } else { short.into() };
        if said != before || texts.len() == most {
            return None;
        }
        texts.push(take(&mut rest)?);
        (before, last) = (ziplist.len() - rest.len() - start, start);
    }
    let is_whole = rest == [END] && tail == last && (count == u16::MAX || usize::from(count) == texts.len());
    is_whole.then_some(texts)
}

fn take(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let [first] = array(rest)?;
    let number = match first {
        0..=0x3f => return take_bytes(rest, first.into()).map(<[u8]>::to_vec),
        0x40..=0x7f => {
            let [low] = array(rest)?;
            let len = u64::from(first & 0x3f) << 8 | u64::from(low);
            return take_bytes(rest, len).map(<[u8]>::to_vec);
        }
        0x80 => {
            let len = u32::from_be_bytes(array(rest)?);
            return take_bytes(rest, len.into()).map(<[u8]>::to_vec);
        }
        0xc0 => i16::from_le_bytes(array(rest)?).into(),
        0xd0 => i32::from_le_bytes(array(rest)?).into(),
        0xe0 => i64::from_le_bytes(array(rest)?),
        0xf0 => {
            let [a, b, c] = array(rest)?;
            (i32::from_le_bytes([0, a, b, c]) >> 8).into()
        }
        0xfe => i8::from_le_bytes(array(rest)?).into(),
        0xf1..=0xfd => i64::from(first & 0xf) - 1,
        _ => return None,
    };
    Some(number.to_string().into_bytes())
}

/// The fields and values of a zipmap, in turn.
pub(crate) fn decode_map(zipmap: &[u8], most: usize) -> Option<Vec<Vec<u8>>> {
    let (&count, mut rest) = zipmap.split_first()?;
    let mut texts = Vec::new();
    while let [first, ..] = *rest
        && first != END
    {
        let field = take_len(&mut rest)?;
        texts.push(take_bytes(&mut rest, field)?.to_vec());
        let value = take_len(&mut rest)?;
        let [free] = array(&mut rest)?;
        texts.push(take_bytes(&mut rest, value)?.to_vec());
        take_bytes(&mut rest, free.into())?;
        if texts.len() > most {
            return None;
        }
    }
    (rest == [END] && (count == LONG || 2 * usize::from(count) == texts.len())).then_some(texts)
}

fn take_len(rest: &mut &[u8]) -> Option<u64> {
    match array(rest)? {
        [LONG] => Some(u32::from_le_bytes(array(rest)?).into()),
        [END] => None,
        [len] => Some(len.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    /// Written by Redis 6.2: `RPUSH list a 1 -300 70000 10000000000 <70 times x> 5 -5`.
    #[test]
    fn elements_of_all_kinds_are_read() {
        let mut body: Vec<u8> = Vec::new();
        let mut before = 0usize;
        let mut last = 10;
        let long = [&[0x40, 70][..], &[b'x'; 70]].concat();
        let entries: [&[u8]; 8] = [
            b"\x01a",
            b"\xf2",
            b"\xc0\xd4\xfe",
            b"\xf0\x70\x11\x01",
            b"\xe0\x00\xe4\x0b\x54\x02\x00\x00\x00",
            &long,
            b"\xf6",
            b"\xfe\xfb",
        ];
        for entry in entries {
            last = 10 + body.len();
            body.push(before as u8);
            body.extend_from_slice(entry);
            before = 1 + entry.len();
        }
        let len = 10 + body.len() as u32 + 1;
        let ziplist =
            [&len.to_le_bytes()[..], &(last as u32).to_le_bytes(), &8u16.to_le_bytes(), &body, &[END]]
                .concat();
        let texts = decode(&ziplist, 8).unwrap();
        let expected: [&[u8]; 8] = [b"a", b"1", b"-300", b"70000", b"10000000000", &[b'x'; 70], b"5", b"-5"];
        assert_eq!(texts, expected);
        assert_eq!(decode(&ziplist, 7), None);
        for at in [0, 4, 8, 10, 13, ziplist.len() - 1] {
            let mut bad = ziplist.clone();
            bad[at] ^= 1;
            assert_eq!(decode(&bad, 8), None, "{at}");
        }
    }

    #[test]
    fn a_zipmap_is_read() {
        let zipmap = b"\x02\x03foo\x03\x00bar\x05hello\x05\x02world..\xff";
        let expected: [&[u8]; 4] = [b"foo", b"bar", b"hello", b"world"];
        assert_eq!(decode_map(zipmap, 4).unwrap(), expected);
        assert_eq!(decode_map(&zipmap[..zipmap.len() - 1], 4), None);
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(body in vec(any::<u8>(), 0..40)) {
            let _ = decode_map(&body, 10);
            let len = (body.len() + 11) as u8;
            let bytes = [&[len, 0, 0, 0, 10, 0, 0, 0, 0xff, 0xff], body.as_slice(), &[END]].concat();
            let _ = decode(&bytes, 10);
        }
    }
}
