//! Tests of documents as a whole. The keyspace's scripts cover the commands.

mod formats;
mod large;
mod limits;
mod model;
mod properties;

use kvorum_json::{Budget, Condition, Document, Error, Path};
use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};

struct Random(TestRng);

impl Random {
    fn new(seed: u8) -> Random {
        Random(TestRng::from_seed(RngAlgorithm::XorShift, &[seed; 16]))
    }

    fn below(&mut self, end: usize) -> usize {
        self.0.next_u32() as usize % end
    }
}

fn parse(text: &str) -> Document {
    Document::parse(text.as_bytes()).unwrap()
}

fn text(document: &Document) -> String {
    String::from_utf8(document.to_text()).unwrap()
}

fn path(text: &str) -> Path<'_> {
    Path::parse(text.as_bytes(), &mut Budget::default()).unwrap()
}

fn set(document: &mut Document, at: &str, value: &Document) -> Result<bool, Error> {
    document.set(&path(at), value, Condition::Always, &mut Budget::default())
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

fn nested(depth: usize, inner: &str) -> String {
    format!("{}{inner}{}", "[".repeat(depth), "]".repeat(depth))
}
