//! The frame around the value of a Redis module: a type ID, tagged fields, and an end tag.
//!
//! A decoder takes its fields from a [`ModuleSource`], so that it also works on a file that is streamed.

pub(super) mod value;

use super::{Input, RdbLength, array, read, read_len, write};
use crate::value::ModuleKind;
use kvorum_value::{ModuleField, ModuleSink, ModuleSource};

/// The RDB type of all module values.
pub(super) const KIND: u8 = 7;

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;
const VERSION_MASK: u64 = (1 << VERSION_BITS) - 1;

// The tags of fields.
const END: u8 = 0;
const UNSIGNED: u8 = 2;
const DOUBLE: u8 = 4;
const TEXT: u8 = 5;

/// The ID of a module's type: a name of nine 6-bit characters, then the version of its format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ModuleId(pub u64);

impl ModuleId {
    /// The series of RedisTimeSeries.
    pub const SERIES: ModuleId = ModuleId::named(b"TSDB-TYPE");
    /// A series in Kvorum's own format.
    pub const NATIVE_SERIES: ModuleId = ModuleId::named(b"kvorum-ts");
    /// The snapshot chunks of a [`ModuleKind`].
    const NATIVE_VALUE: ModuleId = ModuleId::named(b"kvorum-mv");

    const fn named(name: &[u8]) -> ModuleId {
        assert!(name.len() == 9);
        let mut id = 0;
        let mut place = 0;
        while place < name.len() {
            let mut letter = 0;
            while ALPHABET[letter] != name[place] {
                letter += 1;
            }
            id = id << 6 | letter as u64;
            place += 1;
        }
        ModuleId(id << VERSION_BITS)
    }

    /// The name, as TYPE returns it.
    pub fn name(self) -> String {
        (0..9).map(|place| char::from(ALPHABET[(self.0 >> (58 - 6 * place)) as usize & 63])).collect()
    }

    /// The version of the format.
    pub fn version(self) -> u16 {
        (self.0 & VERSION_MASK) as u16
    }

    /// Whether both IDs have the same name, in any version.
    pub fn is(self, other: ModuleId) -> bool {
        self.with_version(0) == other.with_version(0)
    }

    pub(super) fn is_series(self) -> bool {
        self.is(ModuleId::SERIES) || self.is(ModuleId::NATIVE_SERIES)
    }

    pub(super) fn with_version(self, version: u16) -> ModuleId {
        ModuleId(self.0 & !VERSION_MASK | u64::from(version))
    }
}

impl ModuleKind {
    /// The kind that has this ID, in any version.
    pub fn of_id(id: ModuleId) -> Option<ModuleKind> {
        ModuleKind::ALL.into_iter().find(|kind| kind.id().is(id))
    }

    /// The ID that DUMP and RDB files use.
    pub fn id(self) -> ModuleId {
        ModuleId::named(self.name().as_bytes()).with_version(self.rdb_version())
    }
}

impl ModuleSource for Input<'_> {
    fn field(&mut self) -> Option<ModuleField> {
        Some(match u8::try_from(read_len(self)?.number()).ok()? {
            END => ModuleField::End,
            UNSIGNED => ModuleField::Unsigned(read_len(self)?.number()),
            DOUBLE => ModuleField::Double(f64::from_le_bytes(array(self)?)),
            TEXT => ModuleField::Text(read(self)?.into_owned()),
            _ => return None,
        })
    }
}

/// Appends the parts of a module value.
pub(super) struct ModuleWriter<'a>(pub(super) &'a mut Vec<u8>);

impl ModuleWriter<'_> {
    pub(super) fn id(&mut self, id: ModuleId) {
        RdbLength::write(id.0, self.0);
    }

    pub(super) fn end(&mut self) {
        self.0.push(END);
    }
}

impl ModuleSink for ModuleWriter<'_> {
    fn unsigned(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.0.push(UNSIGNED);
            RdbLength::write(*number, self.0);
        }
    }

    fn double(&mut self, number: f64) {
        /// The bits of a computed NaN depend on the CPU.
        const NAN_BITS: u64 = 0x7ff8 << 48;
        let bits = if number.is_nan() { NAN_BITS } else { number.to_bits() };
        self.0.push(DOUBLE);
        self.0.extend(bits.to_le_bytes());
    }

    fn text(&mut self, text: &[u8]) {
        self.0.push(TEXT);
        write(text, self.0);
    }
}
