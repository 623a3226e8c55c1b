//! The settings of `cjson`.

/// The limit of nested tables. Scripts may set a lower limit.
pub(super) const MAX_DEPTH: i64 = 1000;

/// The settings of a call. They end with it.
#[derive(Clone, Debug)]
pub(crate) struct JsonSettings {
    pub(super) encode_depth: i64,
    pub(super) decode_depth: i64,
    pub(super) precision: usize,
    pub(super) keep_buffer: bool,
    /// Whether a list with many holes becomes an object instead of an error.
    pub(super) sparse_objects: bool,
    /// How many places a list may have for each item.
    pub(super) sparse_ratio: i64,
    /// Lists up to this length may have any holes.
    pub(super) sparse_safe: i64,
    pub(super) invalid_numbers: Invalid,
    pub(super) decode_invalid_numbers: bool,
    /// Whether decoded arrays get the metatable that marks them.
    pub(super) marks_arrays: bool,
}

/// How infinite numbers and NaN are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Invalid {
    Fail,
    Write,
    Null,
}

impl Default for JsonSettings {
    fn default() -> JsonSettings {
        JsonSettings {
            encode_depth: MAX_DEPTH,
            decode_depth: MAX_DEPTH,
            precision: 14,
            keep_buffer: true,
            sparse_objects: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            invalid_numbers: Invalid::Fail,
            decode_invalid_numbers: true,
            marks_arrays: false,
        }
    }
}
