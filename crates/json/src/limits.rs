//! The fixed limits. They decide the results of replicated writes, so a change needs a new feature level.

/// Levels of arrays and objects in a document, as in Redis.
pub(crate) const MAX_DEPTH: usize = 127;

/// Accounted memory of a document.
pub(crate) const MAX_DOCUMENT_BYTES: usize = 64 << 20;

/// No byte of a value's encoding takes more bytes than this as compact text or in RESP.
pub const MAX_EXPANSION: usize = 8;

/// Size of a reply. Every document fits.
pub(crate) const MAX_REPLY_BYTES: usize = MAX_EXPANSION * MAX_DOCUMENT_BYTES;

/// Length of a path.
pub(crate) const MAX_PATH_BYTES: usize = 64 << 10;

/// Nested filters and parentheses in a path.
pub(crate) const MAX_FILTER_DEPTH: usize = 32;

/// Nested steps while a path is evaluated. Only filters that start again at the root can reach it.
pub(crate) const MAX_EVALUATION_DEPTH: usize = 384;

/// Steps of one command. A step takes about as long as visiting one value.
pub(crate) const MAX_WORK: usize = 50_000_000;

/// Further steps for each byte of the largest document, so that a search of linear cost fits every document.
pub(crate) const WORK_PER_BYTE: usize = 8;

/// Length of a regular expression.
pub(crate) const MAX_REGEX_BYTES: usize = 4 << 10;

/// Depth of the syntax tree of a regular expression.
pub(crate) const MAX_REGEX_DEPTH: u32 = 50;

/// Bytes, character ranges and operators of a regular expression, with its repetitions written out.
pub(crate) const MAX_REGEX_SIZE: usize = 100_000;
