//! The numbers of the RDB format's value types.

pub(super) const STRING: u8 = 0;
pub(super) const LIST: u8 = 1;
pub(crate) const SET: u8 = 2;
/// Scores are decimal strings.
pub(super) const SORTED_SET_TEXT: u8 = 3;
pub(crate) const HASH: u8 = 4;
pub(crate) const SORTED_SET: u8 = 5;
pub(super) const MODULE: u8 = 7;
/// The first of five types that pack a collection into one string.
pub(super) const HASH_ZIPMAP: u8 = 9;
/// The last of them.
pub(super) const HASH_ZIPLIST: u8 = 13;
pub(super) const LIST_ZIPLISTS: u8 = 14;
pub(super) const STREAM_5_0: u8 = 15;
pub(super) const HASH_LISTPACK: u8 = 16;
pub(super) const SORTED_SET_LISTPACK: u8 = 17;
pub(super) const LIST_LISTPACKS: u8 = 18;
pub(super) const STREAM_7_0: u8 = 19;
pub(super) const SET_LISTPACK: u8 = 20;
pub(super) const STREAM_7_2: u8 = 21;
/// A hash with field TTLs in Valkey 9. In Redis, only release candidates of 7.4 wrote this type, with another meaning.
pub(crate) const HASH_OF_VALKEY: u8 = 22;
pub(super) const HASH_OF_REDIS_7_4: u8 = 24;
pub(super) const HASH_LISTPACK_WITH_TTLS: u8 = 25;
pub(super) const STREAM_8_6: u8 = 26;
pub(super) const STREAM_8_8: u8 = 27;
pub(super) const ARRAY: u8 = 28;

pub(crate) const HASHES_WITH_TTLS: [u8; 3] = [HASH_OF_VALKEY, HASH_OF_REDIS_7_4, HASH_LISTPACK_WITH_TTLS];
