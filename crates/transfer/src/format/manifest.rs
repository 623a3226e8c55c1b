//! The manifest of an AOF directory: one line for each file, with pairs of a name and a value.

use super::{FormatError, ReadError};

/// The longest manifest.
pub(crate) const MAX_BYTES: u64 = 1 << 20;

/// The names of the files with the data, in their order: the base, then the increments.
pub(crate) fn files(manifest: &str) -> Result<Vec<String>, ReadError> {
    if !manifest.ends_with('\n') {
        return Err(ReadError::Truncated { offset: manifest.len() as u64 });
    }
    let mut listing = Listing::default();
    let mut offset = 0;
    for line in manifest.split_inclusive('\n') {
        if !line.starts_with('#') {
            listing.add(line).map_err(|problem| ReadError::Malformed { offset, problem })?;
        }
        offset += line.len() as u64;
    }
    let files: Vec<_> = listing.base.into_iter().chain(listing.increments).collect();
    if files.is_empty() {
        return Err(ReadError::Malformed { offset, problem: FormatError::NoFiles });
    }
    Ok(files)
}

#[derive(Default)]
struct Listing {
    base: Option<String>,
    increments: Vec<String>,
    last_sequence: Option<u64>,
}

impl Listing {
    fn add(&mut self, line: &str) -> Result<(), FormatError> {
        let words = words(line).ok_or(FormatError::InvalidQuoting)?;
        let field = |name: &'static str| {
            let pair = words.as_chunks().0.iter().find(|[key, _]| key == name);
            pair.map(|[_, value]| value.as_str()).ok_or(FormatError::InvalidField(name))
        };
        let name = field("file")?.to_owned();
        let sequence = field("seq")?.parse().map_err(|_| FormatError::InvalidField("seq"))?;
        if name.contains('/') {
            return Err(FormatError::PathInFileName);
        }
        match field("type")? {
            "b" if self.base.is_some() => return Err(FormatError::DuplicateBase),
            "b" => self.base = Some(name),
            "i" if self.last_sequence >= Some(sequence) => return Err(FormatError::OutOfOrder),
            "i" => {
                self.last_sequence = Some(sequence);
                self.increments.push(name);
            }
            // A file that a rewrite has replaced.
            "h" => {}
            _ => return Err(FormatError::InvalidField("type")),
        }
        Ok(())
    }
}

/// Redis puts a name with blanks or unusual bytes in quotes, and escapes these bytes.
fn words(line: &str) -> Option<Vec<String>> {
    let (mut words, mut bytes) = (Vec::new(), line.bytes().peekable());
    while let Some(first) = bytes.find(|byte| !byte.is_ascii_whitespace()) {
        let mut word = Vec::new();
        if first == b'"' {
            while bytes.next_if_eq(&b'"').is_none() {
                word.push(match bytes.next()? {
                    b'\\' if bytes.next_if_eq(&b'x').is_some() => {
                        u8::from_str_radix(std::str::from_utf8(&[bytes.next()?, bytes.next()?]).ok()?, 16)
                            .ok()?
                    }
                    b'\\' => bytes.next()?,
                    byte => byte,
                });
            }
        } else {
            word.push(first);
            word.extend(bytes.by_ref().take_while(|byte| !byte.is_ascii_whitespace()));
        }
        words.push(String::from_utf8_lossy(&word).into_owned());
    }
    Some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_comes_first_and_history_is_left_out() {
        let manifest = "file a.2 seq 2 type i startoffset 7\n# note\nfile old seq 1 type h\n\
                        file \"b \\\"\\xc3\\xa4\" seq 2 type b\nfile a.3 seq 3 type i\n";
        assert_eq!(files(manifest).unwrap(), ["b \"ä", "a.2", "a.3"]);
    }

    #[test]
    fn a_damaged_manifest_is_refused() {
        for manifest in [
            "",
            "file a seq 1 type b",
            "file a seq 1\n",
            "file \"a seq 1 type b\n",
            "file ../a seq 1 type b\n",
            "file a seq 1 type b\nfile b seq 2 type b\n",
            "file a seq 2 type i\nfile b seq 1 type i\n",
            "file a seq 1 type h\n",
        ] {
            assert!(files(manifest).is_err(), "{manifest:?}");
        }
    }
}
