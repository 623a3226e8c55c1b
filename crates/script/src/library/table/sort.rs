//! `table.sort`: quicksort with a median-of-three pivot.
//!
//! The sequence of comparisons and writes is that of Lua 5.1 (see `LICENSE-LUA`), and cannot change. An order function sees each comparison,
//! may read the table in between, and the sequence decides the order of equal elements.

use super::{get, set};
use crate::machine::Machine;
use crate::machine::meter::Fault;
use crate::value::{TableId, Value};

/// Sorts the first `length` elements, by `<` unless there is an order function.
pub(super) fn sort(
    machine: &mut Machine,
    table: TableId,
    length: i64,
    order: Option<Value>,
) -> Result<(), Fault> {
    let mut list = List { machine, table, order };
    let mut unsorted = vec![Span { first: 1, last: length }];
    while let Some(span) = unsorted.pop() {
        match span.len() {
            ..2 => {}
            2 => _ = list.order_pair(span.first, span.last)?,
            3 => list.order_samples(span)?,
            _ => {
                list.order_samples(span)?;
                let [lower, upper] = list.partition(span)?;
                // The shorter side is next, which keeps the stack logarithmic.
                unsorted.extend(if lower.len() < upper.len() { [upper, lower] } else { [lower, upper] });
            }
        }
    }
    Ok(())
}

/// A range of indexes, with both ends.
#[derive(Clone, Copy)]
struct Span {
    first: i64,
    last: i64,
}

impl Span {
    fn len(self) -> i64 {
        self.last - self.first + 1
    }

    fn middle(self) -> i64 {
        self.first.midpoint(self.last)
    }
}

/// An element as it was read. An order function may change the table afterwards.
#[derive(Clone, Copy)]
struct Element {
    index: i64,
    value: Value,
}

struct List<'m, 's, 'h> {
    machine: &'m mut Machine<'s, 'h>,
    table: TableId,
    order: Option<Value>,
}

impl List<'_, '_, '_> {
    #[inline]
    fn element(&self, index: i64) -> Element {
        Element { index, value: get(self.machine, self.table, index) }
    }

    fn swap(&mut self, a: Element, b: Element) -> Result<(), Fault> {
        set(self.machine, self.table, a.index, b.value)?;
        set(self.machine, self.table, b.index, a.value)
    }

    fn precedes(&mut self, a: Value, b: Value) -> Result<bool, Fault> {
        self.machine.heap.meter.pay(2)?;
        match self.order {
            Some(order) => self.machine.call_value(order, &[a, b]).map(Value::is_true),
            None => self.machine.less(a, b),
        }
    }

    /// Returns whether the two elements were in order already.
    fn order_pair(&mut self, lower: i64, upper: i64) -> Result<bool, Fault> {
        let [lower, upper] = [lower, upper].map(|index| self.element(index));
        if self.precedes(upper.value, lower.value)? {
            self.swap(lower, upper).map(|()| false)
        } else {
            Ok(true)
        }
    }

    /// Orders the first, the middle and the last element.
    fn order_samples(&mut self, span: Span) -> Result<(), Fault> {
        self.order_pair(span.first, span.last)?;
        if self.order_pair(span.first, span.middle())? {
            self.order_pair(span.middle(), span.last)?;
        }
        Ok(())
    }

    /// Moves the middle element to its final index. Returns the spans on its two sides.
    fn partition(&mut self, span: Span) -> Result<[Span; 2], Fault> {
        let pivot = self.element(span.middle());
        let held = self.machine.hold(pivot.value)?;
        let parked = span.last - 1;
        self.swap(pivot, self.element(parked))?;
        // A contradictory order is noticed only one element beyond the span.
        let mut upwards = span.first + 1..span.last + 2;
        let mut downwards = (span.first - 1..parked).rev();
        let boundary = loop {
            let large = self.first_misplaced(&mut upwards, |value| [value, pivot.value])?;
            let small = self.first_misplaced(&mut downwards, |value| [pivot.value, value])?;
            if small < large {
                break large;
            }
            self.swap(self.element(large), self.element(small))?;
        };
        self.machine.release(held);
        self.swap(self.element(parked), self.element(boundary))?;
        Ok([Span { last: boundary - 1, ..span }, Span { first: boundary + 1, ..span }])
    }

    /// The next index whose `pair` with the pivot is not in strict order.
    fn first_misplaced(
        &mut self,
        indexes: impl Iterator<Item = i64>,
        pair: impl Fn(Value) -> [Value; 2],
    ) -> Result<i64, Fault> {
        for index in indexes {
            let [a, b] = pair(self.element(index).value);
            if !self.precedes(a, b)? {
                return Ok(index);
            }
        }
        Err(self.machine.fail("invalid order function for sorting"))
    }
}
