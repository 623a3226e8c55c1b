//! Values as sequences of texts: for snapshots, and for the checksum.
//!
//! A string is one text. A collection has those of its elements, in its order; a field is followed by its value, and a member of a sorted set
//! by its score. Equal values have equal texts on every replica, and a value is built again from them.

use super::module::{ModuleBuilder, ModuleKind};
use super::{
    Data, Encoding, Large, LargeHash, Map, Rules, ValueRef, flat, integer, list, series, set, sorted_set,
    stream,
};
use std::borrow::Cow;

impl ValueRef<'_> {
    /// Number of texts.
    pub(crate) fn texts(&self) -> usize {
        match self {
            ValueRef::String(_) => 1,
            ValueRef::Hash(fields) => 2 * fields.len(),
            ValueRef::List(elements) => elements.len(),
            ValueRef::Set(members) => members.len(),
            ValueRef::SortedSet(scored) => 2 * scored.len(),
            ValueRef::Stream(stream) => stream.texts(),
            ValueRef::Series(series) => series.texts(),
            ValueRef::Module(value) => value.chunk_count(),
        }
    }

    /// Calls `visit` with each text.
    pub(crate) fn visit(&self, visit: &mut dyn FnMut(&[u8])) {
        match self {
            ValueRef::String(bytes) => visit(bytes),
            ValueRef::Hash(fields) => fields.visit(visit),
            ValueRef::List(elements) => elements.iter(0).for_each(|element| visit(&element)),
            ValueRef::Set(members) => members.iter().for_each(|member| visit(&member)),
            ValueRef::SortedSet(scored) => sorted_set::visit(*scored, visit),
            ValueRef::Stream(stream) => stream.visit(visit),
            ValueRef::Series(series) => series.visit(visit),
            ValueRef::Module(value) => value.visit_chunks(visit),
        }
    }
}

/// Builds a collection from its texts.
#[derive(Debug)]
pub(crate) struct Builder {
    form: Encoding,
    data: Data,
    /// A field or member whose value or score comes next.
    first: Option<Vec<u8>>,
    stream: Option<stream::Builder>,
    series: Option<Box<series::Builder>>,
    module: Option<Box<dyn ModuleBuilder>>,
}

impl Builder {
    /// The form must be that of a collection.
    pub(crate) fn new(form: Encoding, rules: &Rules) -> Builder {
        let form = if form == Encoding::SmallList { Encoding::List } else { form };
        let data = match form {
            Encoding::Hash => Data::Large(Large::Hash(LargeHash::new(rules.seed))),
            Encoding::SmallExpiringHash => Data::Large(Large::Hash(LargeHash::ordered(rules.seed))),
            Encoding::Set => Data::Large(Large::Set(Map::new(rules.seed))),
            Encoding::SortedSet => sorted_set::large(rules),
            _ => Data::default(),
        };
        let stream = (form == Encoding::Stream).then(stream::Builder::default);
        let series = (form == Encoding::Series).then(Box::default);
        let module = ModuleKind::of_encoding(form).map(ModuleKind::builder);
        Builder { form, data, first: None, stream, series, module }
    }

    /// A builder for a caller that only checks the texts, and drops the result.
    pub(crate) fn verifier(form: Encoding, rules: &Rules) -> Builder {
        Builder {
            module: ModuleKind::of_encoding(form).map(ModuleKind::verifier),
            ..Builder::new(form, rules)
        }
    }

    /// Adds the next text. Returns false when no collection of this form has it there.
    pub(crate) fn push(&mut self, owned: Cow<'_, [u8]>) -> bool {
        let text = &*owned;
        if let Some(stream) = &mut self.stream {
            return stream.push(text);
        }
        if let Some(series) = &mut self.series {
            return series.push(text).is_some();
        }
        if let Some(module) = &mut self.module {
            return module.push(text).is_ok();
        }
        let is_pair =
            !matches!(self.form, Encoding::List | Encoding::IntegerSet | Encoding::SmallSet | Encoding::Set);
        let first = match self.first.take() {
            None if is_pair => {
                self.first = Some(owned.into_owned());
                return true;
            }
            first => first.unwrap_or_default(),
        };
        match (self.form, &mut self.data) {
            (Encoding::SmallHash, Data::Flat(run)) => {
                let is_new = flat::texts(run).step_by(2).all(|field| field != first);
                [first.as_slice(), text].into_iter().for_each(|text| flat::push(run, text));
                is_new
            }
            (Encoding::Hash | Encoding::SmallExpiringHash, Data::Large(Large::Hash(hash))) => {
                hash.push(&first, owned)
            }
            (Encoding::SmallSet, Data::Flat(run)) => {
                let is_new = flat::texts(run).all(|other| other != text);
                flat::push(run, text);
                is_new
            }
            (Encoding::Set, Data::Large(Large::Set(map))) => map.push(text, b""),
            (Encoding::List, data) => {
                list::append(data, &[text]);
                true
            }
            (Encoding::IntegerSet, Data::Flat(run)) => {
                let last = set::integers::len(run).checked_sub(1).map(|last| set::integers::get(run, last));
                let number = integer(text);
                number.is_some_and(|number| {
                    last.is_none_or(|last| last < number) && set::integers::insert(run, number)
                })
            }
            (Encoding::SmallSortedSet | Encoding::SortedSet, data) => sorted_set::push(data, &first, text),
            _ => false,
        }
    }

    /// Whether the texts of [`so_far`](Self::so_far) begin with all that were pushed. The first one of a stream or a series may differ.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.first.is_none()
            && self.module.is_none()
            && self.stream.as_ref().is_none_or(stream::Builder::has_only_entries)
    }

    /// The incomplete value. It shares its elements with the builder.
    pub(crate) fn so_far(&self) -> Data {
        if let Some(stream) = &self.stream {
            return Data::Large(Large::Stream(Box::new(stream.so_far().clone())));
        }
        let series = self.series.as_ref().and_then(|series| series.so_far());
        series.map_or_else(|| self.data.clone(), |series| series.clone().into())
    }

    /// Drops the elements of a large collection, for a caller that only checks the texts. It continues with `last`, the last two texts.
    pub(crate) fn forget(&mut self, last: &[Vec<u8>; 2], rules: &Rules) -> bool {
        match (&mut self.stream, self.form) {
            (Some(stream), _) => stream.forget_entries(),
            (None, Encoding::Hash | Encoding::Set | Encoding::SortedSet | Encoding::List) => {
                *self = Builder::new(self.form, rules);
                return last.iter().all(|text| self.push(Cow::Borrowed(text)));
            }
            (None, _) => self.series.iter_mut().for_each(|series| series.forget_chunks()),
        }
        true
    }

    /// The collection; `None` when it is empty or a text is missing.
    pub(crate) fn finish(self) -> Option<Data> {
        if let Some(stream) = self.stream {
            return Some(Data::Large(Large::Stream(Box::new(stream.finish()?))));
        }
        if let Some(series) = self.series {
            return series.finish().map(Data::from);
        }
        if let Some(module) = self.module {
            return module.finish().ok();
        }
        (self.first.is_none() && !self.data.is_empty()).then_some(self.data)
    }
}
