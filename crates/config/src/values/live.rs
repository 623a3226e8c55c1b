//! Values that CONFIG SET changes while connections read them, and the text form of each type of setting.
//!
//! Connections read some settings with each command, so numbers are atomic and need no lock.

use super::{EndpointAnnounce, EndpointOrder, EndpointTopology, EventClasses, SlotMetrics};
use crate::limits::{MemoryLimit, Networks, OutputLimit, OutputLimits, Quota};
use crate::units::{Bytes, parse_bytes};
use crate::values::password::{Password, RequirePass};
use parking_lot::RwLock;
use std::fmt;
use std::ops::{Deref, RangeInclusive};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU32, AtomicU64, Ordering};

/// The type of a setting.
pub trait Value {
    /// The value as CONFIG GET shows it.
    fn shown(&self) -> Vec<u8>;

    /// The value as an operator writes it.
    fn written(&self) -> Vec<u8> {
        self.shown()
    }

    /// The value, if it is a number that has a range.
    fn number(&self) -> Option<i128> {
        None
    }
}

/// The type of a setting that CONFIG SET can change.
pub trait Changeable: Value + Sized {
    /// Holds the current value.
    type Cell: fmt::Debug;

    fn cell(self) -> Self::Cell;
    fn load(cell: &Self::Cell) -> Self;
    fn store(cell: &Self::Cell, value: Self);

    /// The value after CONFIG SET with this text, or Redis's error text. `range` is that of the setting.
    fn changed(&self, text: &[u8], range: Option<&RangeInclusive<i128>>) -> Result<Self, String>;

    /// The value for the configuration file.
    fn in_file(&self) -> toml_edit::Value {
        let text = String::from_utf8_lossy(&self.written()).into_owned();
        text.parse::<i64>().map_or_else(|_| text.into(), Into::into)
    }
}

/// The current value of a setting. It dereferences to its cell, which some types can read faster in part than as a whole.
#[derive(Debug)]
pub struct Live<T: Changeable>(T::Cell);

impl<T: Changeable> Live<T> {
    pub(crate) fn new(value: T) -> Live<T> {
        Live(value.cell())
    }

    /// The current value.
    pub fn get(&self) -> T {
        T::load(&self.0)
    }

    /// Replaces the value.
    pub fn set(&self, value: T) {
        T::store(&self.0, value);
    }
}

impl<T: Changeable> Deref for Live<T> {
    type Target = T::Cell;
    fn deref(&self) -> &T::Cell {
        &self.0
    }
}

fn within<N: TryFrom<i128>>(number: i128, range: Option<&RangeInclusive<i128>>) -> Result<N, String> {
    let fitting = N::try_from(number).ok().filter(|_| range.is_none_or(|range| range.contains(&number)));
    fitting.ok_or_else(|| match range {
        Some(range) => out_of_range(range.start(), range.end()),
        None => "argument is out of range".to_owned(),
    })
}

/// Redis's error text for a number outside of its range.
pub(crate) fn out_of_range(least: impl fmt::Display, most: impl fmt::Display) -> String {
    format!("argument must be between {least} and {most} inclusive")
}

pub(crate) fn parse_number(text: &[u8]) -> Result<i64, String> {
    kvorum_keyspace::command::integer(text)
        .map_err(|_| "argument couldn't be parsed into an integer".to_owned())
}

pub(crate) fn parse_flag(text: &[u8]) -> Result<bool, String> {
    if text.eq_ignore_ascii_case(b"yes") {
        Ok(true)
    } else if text.eq_ignore_ascii_case(b"no") {
        Ok(false)
    } else {
        Err("argument must be 'yes' or 'no'".to_owned())
    }
}

impl Value for bool {
    fn shown(&self) -> Vec<u8> {
        if *self { b"yes".to_vec() } else { b"no".to_vec() }
    }
}

impl Value for Password {
    fn shown(&self) -> Vec<u8> {
        self.reveal().to_vec()
    }
}

macro_rules! numbers {
    ($($type:ty: $number:expr;)*) => {$(
        impl Value for $type {
            fn shown(&self) -> Vec<u8> {
                self.to_string().into_bytes()
            }

            fn number(&self) -> Option<i128> {
                let number: fn(&$type) -> i128 = $number;
                Some(number(self))
            }
        }
    )*};
}

numbers! {
    u16: |number| (*number).into();
    u64: |number| (*number).into();
    i64: |number| (*number).into();
    Bytes: |bytes| bytes.0.into();
}

/// Types whose `Display` is the text of CONFIG GET.
macro_rules! displayed {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn shown(&self) -> Vec<u8> {
                self.to_string().into_bytes()
            }
        }
    )*};
}

displayed!(
    EndpointAnnounce,
    EndpointOrder,
    EndpointTopology,
    String,
    std::net::IpAddr,
    Quota,
    Networks,
    OutputLimits,
    MemoryLimit,
    EventClasses,
    SlotMetrics,
    super::KeyBrowserAccess,
    super::TlsMode,
    super::AuthClients,
    super::LeaderBalance,
    super::LogLevel
);

/// Types that fit into an atomic number: how to get that number and the value from each other, and how to parse a text.
macro_rules! atomic {
    ($($type:ty, $cell:ty: $into:expr, $from:expr, $parse:expr;)*) => {$(
        impl Changeable for $type {
            type Cell = $cell;

            fn cell(self) -> $cell {
                <$cell>::new($into(self))
            }

            #[inline]
            fn load(cell: &$cell) -> $type {
                $from(cell.load(Ordering::Relaxed))
            }

            fn store(cell: &$cell, value: $type) {
                cell.store($into(value), Ordering::Relaxed);
            }

            fn changed(&self, text: &[u8], range: Option<&RangeInclusive<i128>>) -> Result<$type, String> {
                $parse(text, range)
            }
        }
    )*};
}

fn bytes(text: &[u8], range: Option<&RangeInclusive<i128>>) -> Result<Bytes, String> {
    within(parse_bytes(&String::from_utf8_lossy(text))?.into(), range).map(Bytes)
}

atomic! {
    u64, AtomicU64: u64::from, u64::from, |text, range| within(parse_number(text)?.into(), range);
    i64, AtomicI64: i64::from, i64::from, |text, range| within(parse_number(text)?.into(), range);
    Bytes, AtomicU64: |bytes: Bytes| bytes.0, Bytes, bytes;
    EndpointOrder, AtomicU8: |order: EndpointOrder| order as u8, EndpointOrder::from_discriminant,
        |text, _| String::from_utf8_lossy(text).parse();
    SlotMetrics, AtomicU8: |metrics: SlotMetrics| metrics.0, SlotMetrics,
        |text, _| String::from_utf8_lossy(text).parse();
    EventClasses, AtomicU32: |classes: EventClasses| classes.0, EventClasses, |text, _| String::from_utf8_lossy(text).parse();
}

impl Changeable for bool {
    type Cell = AtomicBool;

    fn cell(self) -> AtomicBool {
        AtomicBool::new(self)
    }

    #[inline]
    fn load(cell: &AtomicBool) -> bool {
        cell.load(Ordering::Relaxed)
    }

    fn store(cell: &AtomicBool, value: bool) {
        cell.store(value, Ordering::Relaxed);
    }

    fn changed(&self, text: &[u8], _: Option<&RangeInclusive<i128>>) -> Result<bool, String> {
        parse_flag(text)
    }

    fn in_file(&self) -> toml_edit::Value {
        (*self).into()
    }
}

/// Types that connections read rarely.
macro_rules! locked {
    ($($type:ty),*) => {$(
        impl Changeable for $type {
            type Cell = RwLock<$type>;

            fn cell(self) -> RwLock<$type> {
                RwLock::new(self)
            }

            fn load(cell: &RwLock<$type>) -> $type {
                cell.read().clone()
            }

            fn store(cell: &RwLock<$type>, value: $type) {
                *cell.write() = value;
            }

            fn changed(&self, text: &[u8], _: Option<&RangeInclusive<i128>>) -> Result<$type, String> {
                String::from_utf8_lossy(text).parse::<$type>().map_err(|why| ToString::to_string(&why))
            }
        }
    )*};
}

locked!(
    EndpointAnnounce,
    EndpointTopology,
    String,
    super::KeyBrowserAccess,
    super::TlsMode,
    super::AuthClients,
    Quota,
    Networks,
    MemoryLimit,
    super::Percentiles,
    super::ServerMemory
);

impl Changeable for Password {
    type Cell = RequirePass;

    fn cell(self) -> RequirePass {
        RequirePass::new(self)
    }

    fn load(cell: &RequirePass) -> Password {
        cell.get()
    }

    fn store(cell: &RequirePass, value: Password) {
        cell.set(value);
    }

    fn changed(&self, text: &[u8], _: Option<&RangeInclusive<i128>>) -> Result<Password, String> {
        Ok(text.into())
    }

    fn in_file(&self) -> toml_edit::Value {
        String::from_utf8_lossy(self.reveal()).as_ref().into()
    }
}

/// `client-output-buffer-limit`. Connections read it in every turn, so the limits of normal clients are kept without a lock.
#[derive(Debug)]
pub struct OutputSettings {
    all: RwLock<OutputLimits>,
    hard_bytes: AtomicU64,
    soft_bytes: AtomicU64,
    soft_seconds: AtomicU64,
}

impl OutputSettings {
    /// The limits of subscribers.
    pub fn pubsub(&self) -> OutputLimit {
        self.all.read().pubsub()
    }

    /// The limits of all other clients.
    #[inline]
    pub fn normal(&self) -> OutputLimit {
        OutputLimit {
            hard_bytes: self.hard_bytes.load(Ordering::Relaxed),
            soft_bytes: self.soft_bytes.load(Ordering::Relaxed),
            soft_seconds: self.soft_seconds.load(Ordering::Relaxed),
        }
    }
}

impl Changeable for OutputLimits {
    type Cell = OutputSettings;

    fn cell(self) -> OutputSettings {
        let normal = self.normal();
        OutputSettings {
            all: RwLock::new(self),
            hard_bytes: normal.hard_bytes.into(),
            soft_bytes: normal.soft_bytes.into(),
            soft_seconds: normal.soft_seconds.into(),
        }
    }

    fn load(cell: &OutputSettings) -> OutputLimits {
        *cell.all.read()
    }

    fn store(cell: &OutputSettings, limits: OutputLimits) {
        let mut all = cell.all.write();
        let normal = limits.normal();
        cell.hard_bytes.store(normal.hard_bytes, Ordering::Relaxed);
        cell.soft_bytes.store(normal.soft_bytes, Ordering::Relaxed);
        cell.soft_seconds.store(normal.soft_seconds, Ordering::Relaxed);
        *all = limits;
    }

    fn changed(&self, text: &[u8], _: Option<&RangeInclusive<i128>>) -> Result<OutputLimits, String> {
        self.with(&String::from_utf8_lossy(text))
    }
}

/// The place of a word among the options, or Redis's error text.
pub(crate) fn one_of(options: &[&str], word: &str) -> Result<usize, String> {
    let place = options.iter().position(|option| option.eq_ignore_ascii_case(word));
    place.ok_or_else(|| not_one_of(options))
}

pub(crate) fn not_one_of(options: &[&str]) -> String {
    format!("argument(s) must be one of the following: {}", options.join(", "))
}
