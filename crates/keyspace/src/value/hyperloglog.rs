//! HyperLogLogs: estimates of how many different elements were added. The bytes are those of Redis, so they can move between the two.
//!
//! A HyperLogLog is a string: `HYLL`, its encoding (1 byte), three unused bytes, the last estimate (8 bytes, little-endian; the highest bit is
//! set when elements were added since), and 16384 registers. The encoding is one of these:
//!
//! - dense: 6 bits for each register, from the lowest bit on;
//! - sparse: runs of equal registers. `00llllll` is `l + 1` zeros, `01llllll llllllll` the same for longer runs, and `1vvvvvll` stands for
//!   `l + 1` times the value `v + 1`.
//!
//! The hash is MurmurHash64A, and the estimate that of Otmar Ertl, *New cardinality estimation algorithms for HyperLogLog sketches*.

use kvorum_probabilistic::murmur64a;
use std::ops::Range;

const HASH_SEED: u64 = 0xadc8_3b19;
const HEAD_BYTES: usize = 16;
const MAGIC: &[u8] = b"HYLL";
const ENCODING_AT: usize = 4;
const ESTIMATE: Range<usize> = 8..16;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;

/// Bits of a hash that choose the register.
const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
const DENSE_BYTES: usize = HEAD_BYTES + REGISTERS * 6 / 8;
/// The default of `hll-sparse-max-bytes`, for the self-test.
const SPARSE_BYTES: usize = 3000;

/// Longest run of zeros that takes one byte.
const SHORT_ZEROS: usize = 64;
/// Longest run of another value.
const VALUE_RUN: usize = 4;
/// Highest value in a sparse HyperLogLog.
const SPARSE_VALUE: u8 = 32;

/// The runs of a sparse HyperLogLog do not give 16384 registers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Corrupt;

/// The register of an element, and the value that the register has at least once the element was added.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark {
    register: usize,
    value: u8,
}

impl Mark {
    pub(crate) fn of(element: &[u8]) -> Mark {
        let hash = murmur64a(element, HASH_SEED);
        let rest = hash >> INDEX_BITS | 1 << (64 - INDEX_BITS);
        Mark { register: hash as usize % REGISTERS, value: rest.trailing_zeros() as u8 + 1 }
    }
}

/// A HyperLogLog without elements.
pub(crate) fn empty() -> Vec<u8> {
    let mut bytes = vec![0; HEAD_BYTES];
    bytes[..MAGIC.len()].copy_from_slice(MAGIC);
    bytes[ENCODING_AT] = SPARSE;
    put_run(&mut bytes, 0, REGISTERS);
    bytes
}

/// Whether a string begins as a HyperLogLog does and can be one. All other functions need such a string.
pub(crate) fn is_one(string: &[u8]) -> bool {
    string.len() >= HEAD_BYTES
        && string.starts_with(MAGIC)
        && (string[ENCODING_AT] == SPARSE || string[ENCODING_AT] == DENSE && string.len() == DENSE_BYTES)
}

pub(crate) fn is_dense(bytes: &[u8]) -> bool {
    bytes[ENCODING_AT] == DENSE
}

/// Equal registers in a row, in a sparse HyperLogLog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Run {
    /// The value of each register.
    pub(crate) value: u8,
    /// Number of registers.
    pub(crate) len: usize,
    /// Bytes that the run takes.
    pub(crate) bytes: usize,
}

impl Run {
    /// The run at an offset; `None` at the end.
    fn at(bytes: &[u8], at: usize) -> Option<Run> {
        let first = *bytes.get(at)?;
        Some(match first >> 6 {
            0 => Run { value: 0, len: usize::from(first) + 1, bytes: 1 },
            1 => {
                // The second byte may be cut off.
                let second = bytes.get(at + 1).copied().unwrap_or(0);
                let len = usize::from(first & 0x3f) << 8 | usize::from(second);
                Run { value: 0, len: len + 1, bytes: 2 }
            }
            _ => Run { value: (first >> 2 & 0x1f) + 1, len: usize::from(first & 3) + 1, bytes: 1 },
        })
    }
}

/// The runs of a sparse HyperLogLog.
pub(crate) fn runs(bytes: &[u8]) -> impl Iterator<Item = Run> {
    let mut at = HEAD_BYTES;
    std::iter::from_fn(move || {
        let run = Run::at(bytes, at)?;
        at += run.bytes;
        Some(run)
    })
}

/// Appends a run; nothing for no registers.
fn put_run(out: &mut Vec<u8>, value: u8, len: usize) {
    match (value, len) {
        (_, 0) => {}
        (0, 1..=SHORT_ZEROS) => out.push((len - 1) as u8),
        (0, _) => out.extend([0x40 | ((len - 1) >> 8) as u8, (len - 1) as u8]),
        _ => out.push(0x80 | (value - 1) << 2 | (len - 1) as u8),
    }
}

/// A register of a dense HyperLogLog.
fn dense_register(bytes: &[u8], register: usize) -> u8 {
    let (at, shift) = (HEAD_BYTES + register / 4 * 3, register % 4 * 6);
    (u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], 0]) >> shift) as u8 & 0x3f
}

fn set_dense_register(bytes: &mut [u8], register: usize, value: u8) {
    let (at, shift) = (HEAD_BYTES + register / 4 * 3, register % 4 * 6);
    let old = u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], 0]);
    let new = old & !(0x3f << shift) | u32::from(value) << shift;
    bytes[at..at + 3].copy_from_slice(&new.to_le_bytes()[..3]);
}

/// The registers of a dense HyperLogLog, one in each byte.
fn dense_registers(bytes: &[u8]) -> impl Iterator<Item = u8> {
    let (threes, _) = bytes[HEAD_BYTES..].as_chunks::<3>();
    threes.iter().flat_map(|[a, b, c]| {
        let four = u32::from_le_bytes([*a, *b, *c, 0]);
        [0, 6, 12, 18].map(|shift| (four >> shift) as u8 & 0x3f)
    })
}

/// Finds the run of a register: its offset, that of the run before it, its first register, and the run.
fn locate(bytes: &[u8], register: usize) -> Result<(usize, usize, usize, Run), Corrupt> {
    let (mut at, mut before, mut first) = (HEAD_BYTES, HEAD_BYTES, 0);
    loop {
        let run = Run::at(bytes, at).ok_or(Corrupt)?;
        if register < first + run.len {
            return Ok((at, before, first, run));
        }
        (before, at, first) = (at, at + run.bytes, first + run.len);
    }
}

/// Whether a register is below a mark.
pub(crate) fn is_below(bytes: &[u8], mark: Mark) -> Result<bool, Corrupt> {
    let value = match is_dense(bytes) {
        true => dense_register(bytes, mark.register),
        false => locate(bytes, mark.register)?.3.value,
    };
    Ok(value < mark.value)
}

/// Raises a register to a mark if it is below. A sparse HyperLogLog becomes dense when it would exceed `sparse_bytes`.
pub(crate) fn raise(bytes: &mut Vec<u8>, mark: Mark, sparse_bytes: usize) -> Result<(), Corrupt> {
    let Mark { register, value } = mark;
    if !is_dense(bytes) && value <= SPARSE_VALUE {
        let (at, before, first, run) = locate(bytes, register)?;
        if run.value >= value {
            return Ok(());
        }
        let mut parts = Vec::with_capacity(5);
        put_run(&mut parts, run.value, register - first);
        put_run(&mut parts, value, 1);
        put_run(&mut parts, run.value, first + run.len - 1 - register);
        if parts.len() <= run.bytes || bytes.len() + parts.len() - run.bytes <= sparse_bytes {
            let end = (at + run.bytes).min(bytes.len());
            bytes.splice(at..end, parts);
            join_runs(bytes, before);
            return Ok(());
        }
    }
    make_dense(bytes)?;
    if dense_register(bytes, register) < value {
        set_dense_register(bytes, register, value);
    }
    Ok(())
}

/// Joins equal runs that follow each other, among the next five runs. Redis does the same, and the bytes must be equal.
fn join_runs(bytes: &mut Vec<u8>, mut at: usize) {
    for _ in 0..5 {
        let Some(run) = Run::at(bytes, at) else { return };
        let next = Run::at(bytes, at + run.bytes).filter(|next| run.value > 0 && next.value == run.value);
        match next {
            Some(next) if run.len + next.len <= VALUE_RUN => {
                let mut joined = Vec::with_capacity(1);
                put_run(&mut joined, run.value, run.len + next.len);
                bytes.splice(at..at + 2, joined);
            }
            _ => at += run.bytes,
        }
    }
}

/// Gives a HyperLogLog the dense encoding.
pub(crate) fn make_dense(bytes: &mut Vec<u8>) -> Result<(), Corrupt> {
    if !is_dense(bytes) {
        let mut dense = vec![0; DENSE_BYTES];
        dense[..HEAD_BYTES].copy_from_slice(&bytes[..HEAD_BYTES]);
        dense[ENCODING_AT] = DENSE;
        visit_sparse(bytes, |register, value| set_dense_register(&mut dense, register, value))?;
        *bytes = dense;
    }
    Ok(())
}

/// Calls `visit` with each register of a sparse HyperLogLog that is not zero.
fn visit_sparse(bytes: &[u8], mut visit: impl FnMut(usize, u8)) -> Result<(), Corrupt> {
    let mut first = 0;
    for run in runs(bytes) {
        if run.value > 0 {
            if first + run.len > REGISTERS {
                return Err(Corrupt);
            }
            (first..first + run.len).for_each(|register| visit(register, run.value));
        }
        first += run.len;
    }
    if first == REGISTERS { Ok(()) } else { Err(Corrupt) }
}

/// The registers of a HyperLogLog, or the highest ones of several.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Registers(Vec<u8>);

impl Default for Registers {
    fn default() -> Registers {
        Registers(vec![0; REGISTERS])
    }
}

impl Registers {
    /// Raises each register to that of a HyperLogLog.
    pub(crate) fn merge(&mut self, bytes: &[u8]) -> Result<(), Corrupt> {
        if is_dense(bytes) {
            let both = self.0.iter_mut().zip(dense_registers(bytes));
            both.for_each(|(register, value)| *register = value.max(*register));
            return Ok(());
        }
        visit_sparse(bytes, |register, value| self.0[register] = value.max(self.0[register]))
    }

    /// The value of each register.
    pub(crate) fn values(&self) -> &[u8] {
        &self.0
    }

    /// A mark for each register that is not zero.
    pub(crate) fn marks(&self) -> impl Iterator<Item = Mark> {
        let all = self.0.iter().enumerate();
        all.filter(|(_, value)| **value > 0).map(|(register, value)| Mark { register, value: *value })
    }

    /// The estimated number of elements.
    pub(crate) fn estimate(&self) -> u64 {
        let mut counts = [0; 64];
        self.0.iter().for_each(|value| counts[usize::from(*value)] += 1);
        estimate_of(&counts)
    }
}

/// The estimated number of elements of one HyperLogLog: the last estimate if it is still valid.
pub(crate) fn estimate(bytes: &[u8]) -> Result<u64, Corrupt> {
    let last = bytes[ESTIMATE].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    if last >> 63 == 0 {
        return Ok(last);
    }
    let mut counts = [0; 64];
    if is_dense(bytes) {
        dense_registers(bytes).for_each(|value| counts[usize::from(value)] += 1);
    } else {
        runs(bytes).for_each(|run| counts[usize::from(run.value)] += run.len);
        if counts.iter().sum::<usize>() != REGISTERS {
            return Err(Corrupt);
        }
    }
    Ok(estimate_of(&counts))
}

/// Marks the last estimate as outdated.
pub(crate) fn outdate_estimate(bytes: &mut [u8]) {
    bytes[ESTIMATE.end - 1] |= 0x80;
}

/// The estimate from the number of registers with each value. Uses only operations whose results IEEE 754 defines to the last bit.
fn estimate_of(counts: &[usize; 64]) -> u64 {
    /// 0.5 / ln 2
    const ALPHA: f64 = 0.721_347_520_444_481_7;
    const HIGHEST: usize = 64 - INDEX_BITS as usize + 1;
    let all = REGISTERS as f64;
    let mut sum = all * tau((all - counts[HIGHEST] as f64) / all);
    for count in counts[1..HIGHEST].iter().rev() {
        sum = (sum + *count as f64) * 0.5;
    }
    sum += all * sigma(counts[0] as f64 / all);
    (ALPHA * all * all / sum).round() as u64
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut factor, mut sum) = (1.0, x);
    loop {
        x *= x;
        let before = sum;
        sum += x * factor;
        factor += factor;
        if sum == before {
            return sum;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut factor, mut sum) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = sum;
        factor *= 0.5;
        sum -= (1.0 - x) * (1.0 - x) * factor;
        if sum == before {
            return sum / 3.0;
        }
    }
}

/// Checks each encoding against a plain array of registers, and that array's estimate against the true count. Returns the fault.
pub(crate) fn self_test() -> Result<(), &'static str> {
    const TOLERANCE_PERCENT: u64 = 4;
    // Dense from the start, sparse throughout, and converted on the way.
    for (elements, sparse_bytes) in [(500_u64, 0), (500, SPARSE_BYTES), (50_000, SPARSE_BYTES)] {
        let mut expected = Registers::default();
        let mut encoded = empty();
        for mark in (0..elements).map(|element| Mark::of(&element.to_le_bytes())) {
            let register = &mut expected.0[mark.register];
            *register = mark.value.max(*register);
            raise(&mut encoded, mark, sparse_bytes).map_err(|Corrupt| "an element made it corrupt")?;
        }
        outdate_estimate(&mut encoded);
        let mut decoded = Registers::default();
        if decoded.merge(&encoded).is_err()
            || decoded != expected
            || estimate(&encoded) != Ok(expected.estimate())
        {
            return Err("an encoding changed the registers");
        }
        if 100 * expected.estimate().abs_diff(elements) > TOLERANCE_PERCENT * elements {
            return Err("an estimate is too far off");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    #[test]
    fn estimates_are_near_and_encodings_agree() {
        assert_eq!(self_test(), Ok(()));
    }

    /// The registers are those that PFDEBUG DECODE of a Redis shows.
    #[test]
    fn the_hash_is_that_of_redis() {
        for (element, register, value) in [
            ("", 5938, 2),
            ("a", 12711, 2),
            ("hello", 9216, 1),
            ("eight by", 6374, 4),
            ("something longer than eight", 6466, 1),
        ] {
            assert_eq!(Mark::of(element.as_bytes()), Mark { register, value }, "{element}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::by_stage(64, 256)))]

        #[test]
        fn both_encodings_have_the_same_registers(elements in vec((0..REGISTERS, 1..=51u8), 0..3_000), lowest: bool) {
            let (mut sparse, mut dense, mut expected) = (empty(), empty(), vec![0; REGISTERS]);
            make_dense(&mut dense).unwrap();
            for (register, value) in elements {
                // Low values in a few registers keep it sparse.
                let (register, value) = if lowest { (register % 900, value % 4 + 1) } else { (register, value) };
                let mark = Mark { register, value };
                let is_higher = value > expected[register];
                expected[register] = value.max(expected[register]);
                for bytes in [&mut sparse, &mut dense] {
                    prop_assert_eq!(is_below(bytes, mark), Ok(is_higher));
                    raise(bytes, mark, SPARSE_BYTES).unwrap();
                    prop_assert!(is_one(bytes));
                }
            }
            prop_assert!(is_dense(&sparse) || sparse.len() <= SPARSE_BYTES);
            for bytes in [&mut sparse, &mut dense] {
                let mut registers = Registers::default();
                registers.merge(bytes).unwrap();
                prop_assert_eq!(registers.values(), expected.as_slice());
                outdate_estimate(bytes);
                prop_assert_eq!(estimate(bytes), Ok(registers.estimate()));
            }
        }

        #[test]
        fn any_runs_are_registers_or_corrupt(runs in vec(any::<u8>(), 0..60), register in 0..REGISTERS, value in 1..=51u8) {
            let mut bytes = empty();
            bytes.truncate(HEAD_BYTES);
            bytes.extend(runs);
            outdate_estimate(&mut bytes);
            let _ = (estimate(&bytes), Registers::default().merge(&bytes), make_dense(&mut bytes.clone()));
            let mark = Mark { register, value };
            if raise(&mut bytes, mark, SPARSE_BYTES).is_ok() {
                prop_assert_eq!(is_below(&bytes, mark), Ok(false));
            }
        }
    }
}
