//! Turns the bytes of a file into text.

/// Why a file is not text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TextError {
    /// It is binary, in a legacy encoding, or UTF-16 without a byte order mark.
    #[error("the file is not valid text; save it as UTF-8")]
    Encoding,
    /// Its lines would be read as one.
    #[error("the file has CR line endings; save it with LF or CRLF")]
    LineEndings,
}

/// The text of a UTF-8 file, or of a UTF-16 file with a byte order mark, without that mark.
///
/// # Errors
/// See [`TextError`]. No byte is ever replaced, because that would change a password.
pub fn decode(file: &[u8]) -> Result<String, TextError> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(file);
    if is_malformed || text.contains('\0') {
        return Err(TextError::Encoding);
    }
    if text.lines().any(|line| line.trim_end().contains('\r')) {
        return Err(TextError::LineEndings);
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf_16(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes_of).collect()
    }

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        let marked = "\u{feff}käse\r\n€\n";
        for file in [marked.into(), utf_16(marked, u16::to_le_bytes), utf_16(marked, u16::to_be_bytes)] {
            assert_eq!(decode(&file).unwrap(), "käse\r\n€\n", "{file:?}");
        }
    }

    #[test]
    fn nothing_is_guessed_or_replaced() {
        let unmarked = utf_16("cheese", u16::to_le_bytes);
        for file in [b"k\xe4se", &unmarked[..], b"\xff\xfek\0s"] {
            assert_eq!(decode(file), Err(TextError::Encoding), "{file:?}");
        }
        assert_eq!(decode(b"one\rtwo\r"), Err(TextError::LineEndings));
    }
}
