//! The manifest of an AOF directory: one line for each file, with pairs of a name and a value.

use anyhow::{Context, Result, bail, ensure};

/// The longest manifest.
pub(crate) const MAX_BYTES: u64 = 1 << 20;

/// The names of the files with the data, in their order: the base, then the increments.
pub(crate) fn files(manifest: &str) -> Result<Vec<String>> {
    ensure!(manifest.ends_with('\n'), "truncated at offset {}", manifest.len());
    let (mut base, mut increments, mut offset) = (None, Vec::<(u64, String)>::new(), 0);
    for line in manifest.split_inclusive('\n') {
        let mut add = || {
            let words = words(line).context("a quote is not closed")?;
            let value = |name: &str| {
                let pair = words.as_chunks().0.iter().find(|[key, _]| key == name);
                pair.map(|[_, value]| value.clone()).with_context(|| format!("the line has no `{name}`"))
            };
            let (name, sequence) = (value("file")?, value("seq")?.parse().context("`seq` is no number")?);
            ensure!(!name.contains('/'), "a file is outside of the directory");
            match value("type")?.as_str() {
                "b" => ensure!(base.replace(name).is_none(), "there are two base files"),
                "i" => {
                    let follows = increments.last().is_none_or(|(last, _)| *last < sequence);
                    ensure!(follows, "the files are out of order");
                    increments.push((sequence, name));
                }
                // A file that a rewrite has replaced.
                "h" => {}
                _ => bail!("the type of a file is unknown"),
            }
            Ok(())
        };
        if !line.starts_with('#') {
            add().with_context(|| format!("cannot be read at offset {offset}"))?;
        }
        offset += line.len();
    }
    let files: Vec<_> = base.into_iter().chain(increments.into_iter().map(|(_, name)| name)).collect();
    ensure!(!files.is_empty(), "it names no file");
    Ok(files)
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
