//! JSON documents and JSONPath for Kvorum, with the behaviour of Redis's `JSON.` commands.
//!
//! Contract: results, errors and accounted memory depend only on content and arguments. A change costs the depth of its target and the size
//! of the values involved, not the size of the document, even right after a clone. The crate knows nothing of keys or RESP.

mod budget;
mod document;
mod error;
mod format;
mod limits;
mod number;
mod path;
#[cfg(test)]
mod tests;
mod value;

// The tests share a file with the fuzz targets, which use this name.
#[cfg(test)]
extern crate self as kvorum_json;

pub use budget::Budget;
pub use document::{Condition, Document, DocumentBuilder, Results};
pub use error::Error;
pub use format::print::{Output, Style};
pub use limits::MAX_EXPANSION;
pub use number::{Arithmetic, Number};
pub use path::Path;
pub use value::{Items, Kind, ValueRef, View};
