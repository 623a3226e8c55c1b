//! The tagged fields in which Redis modules store values in RDB files and DUMP payloads.

/// One field of a module value.
#[derive(PartialEq, Debug)]
pub enum ModuleField {
    /// An integer. Modules store signed ones in two's complement.
    Unsigned(u64),
    /// A double.
    Double(f64),
    /// A string.
    Text(Vec<u8>),
    /// The end of the value.
    End,
}

/// Yields the fields of a module value. Each method returns `None` for a malformed field, or one of another kind.
pub trait ModuleSource {
    /// The next field.
    fn field(&mut self) -> Option<ModuleField>;

    /// The next field as an integer.
    fn unsigned(&mut self) -> Option<u64> {
        if let ModuleField::Unsigned(number) = self.field()? { Some(number) } else { None }
    }

    /// The next field as an integer up to `most`.
    fn at_most(&mut self, most: u64) -> Option<u64> {
        self.unsigned().filter(|number| *number <= most)
    }

    /// The next field as a double.
    fn double(&mut self) -> Option<f64> {
        if let ModuleField::Double(number) = self.field()? { Some(number) } else { None }
    }

    /// The next field as a string.
    fn text(&mut self) -> Option<Vec<u8>> {
        if let ModuleField::Text(text) = self.field()? { Some(text) } else { None }
    }
}

/// Takes the fields of a module value.
pub trait ModuleSink {
    /// Appends one integer field for each number.
    fn unsigned(&mut self, numbers: &[u64]);

    /// Appends a double.
    fn double(&mut self, number: f64);

    /// Appends a string.
    fn text(&mut self, text: &[u8]);

    /// Appends one string of `len` bytes that consists of these parts. A sink can override this to avoid the copy.
    fn text_parts(&mut self, len: usize, parts: &mut dyn Iterator<Item = &[u8]>) {
        let mut text = Vec::with_capacity(len);
        for part in parts {
            text.extend_from_slice(part);
        }
        self.text(&text);
    }
}

impl ModuleSink for Vec<ModuleField> {
    fn unsigned(&mut self, numbers: &[u64]) {
        self.extend(numbers.iter().copied().map(ModuleField::Unsigned));
    }

    fn double(&mut self, number: f64) {
        self.push(ModuleField::Double(number));
    }

    fn text(&mut self, text: &[u8]) {
        self.push(ModuleField::Text(text.to_vec()));
    }
}

impl ModuleSource for std::vec::IntoIter<ModuleField> {
    fn field(&mut self) -> Option<ModuleField> {
        self.next()
    }
}
