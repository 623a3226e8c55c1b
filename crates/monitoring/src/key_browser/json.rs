//! Formats a page of a JSON document.
//!
//! It only adds whitespace to compact text, so numbers and the order of members stay as stored. JSON.GET with INDENT would
//! format the whole document on the leader, where deep nesting multiplies the size of the reply.

/// Formats `compact` from a byte offset on. Returns the text and the offset of the next page.
///
/// A page ends at the first line break after `page_bytes`, or inside a long string at twice that size.
pub(super) fn format_page(compact: &str, offset: u64, page_bytes: usize) -> (String, Option<usize>) {
    let mut scanner = Scanner::default();
    let mut page = String::new();
    for (at, character) in compact.char_indices() {
        let space = scanner.advance(character);
        if (at as u64) < offset {
            continue;
        }
        match space {
            Space::Line { .. } if page.len() >= page_bytes => return (page, Some(at)),
            _ if page.len() >= 2 * page_bytes => return (page, Some(at)),
            Space::Line { depth } => {
                if !page.is_empty() {
                    page.push('\n');
                }
                page.extend(std::iter::repeat_n("  ", depth));
            }
            Space::Blank => page.push(' '),
            Space::None => {}
        }
        page.push(character);
    }
    (page, None)
}

/// The whitespace before a character.
enum Space {
    None,
    Blank,
    Line { depth: usize },
}

#[derive(Default)]
struct Scanner {
    depth: usize,
    /// The last character outside a string.
    previous: char,
    in_string: bool,
    is_escaped: bool,
}

impl Scanner {
    fn advance(&mut self, character: char) -> Space {
        if self.in_string {
            self.in_string = self.is_escaped || character != '"';
            self.is_escaped = !self.is_escaped && character == '\\';
            return Space::None;
        }
        self.in_string = character == '"';
        match (std::mem::replace(&mut self.previous, character), character) {
            ('[', ']') | ('{', '}') => return Space::None,
            ('[' | '{', _) => self.depth += 1,
            (_, ']' | '}') => self.depth = self.depth.saturating_sub(1),
            (',', _) => {}
            (':', _) => return Space::Blank,
            _ => return Space::None,
        }
        Space::Line { depth: self.depth }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pages(compact: &str, page_bytes: usize) -> Vec<String> {
        let page_at = |offset: usize| format_page(compact, offset as u64, page_bytes);
        std::iter::successors(Some(page_at(0)), |(_, next)| next.map(page_at)).map(|(page, _)| page).collect()
    }

    #[test]
    fn pages_join_to_the_formatted_document() {
        let document = serde_json::json!({ "a": [[], {}, [[u64::MAX]], "\\", "\",[{:é"], "b": { "": null } });
        for page_bytes in 30..200 {
            assert_eq!(pages(&document.to_string(), page_bytes).join("\n"), format!("{document:#}"));
        }
    }

    #[test]
    fn long_strings_are_split_between_characters() {
        assert_eq!(pages("\"€€,€€\"", 2), ["\"€", "€,", "€€", "\""]);
        assert_eq!(format_page("\"€€\"", 2, 9), ("€\"".to_owned(), None));
        assert_eq!(format_page("1", u64::MAX, 9), (String::new(), None));
    }
}
