//! Whether transactions on lists or registers are strictly serializable.
//!
//! This is the idea of Elle (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations"): all written values
//! differ, so each read tells which transaction it depends on. A list tells the order of all writes to it. For registers, that order follows
//! from transactions that read a value and replace it, and from the real time. The dependencies must have no [cycle](super::cycles).

use std::collections::{BTreeMap, BTreeSet};

use super::cycles::{Dependencies, Reason};

/// A transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transaction {
    /// When it was sent.
    pub start_ns: u64,
    /// When its outcome was known.
    pub end_ns: u64,
    /// The outcome.
    pub fate: Fate,
    /// Its reads and writes, in order.
    pub accesses: Vec<Access>,
}

/// The outcome of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// It ran.
    Committed,
    /// It certainly did not run.
    Aborted,
    /// It may have run. Its reads have no results.
    Unknown,
}

/// A read or a write of one key. A key holds either a list or a register. All values written to one key differ.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Access {
    /// Appends a value to a list.
    Append(u64, u64),
    /// Reads a list.
    List(u64, Vec<u64>),
    /// Writes a register.
    Write(u64, u64),
    /// Reads a register; `None` when it has no value.
    Read(u64, Option<u64>),
}

/// A contradiction to strict serializability.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Anomaly {
    /// Its name in the literature.
    pub name: &'static str,
    /// The contradiction in a sentence.
    pub why: String,
    /// The indexes of the transactions that show it.
    pub transactions: Vec<usize>,
}

/// Looks for anomalies.
///
/// # Panics
/// When two transactions write the same value to a key, because the check would be too weak.
pub fn check(history: &[Transaction]) -> Vec<Anomaly> {
    let mut check = Check::new(history);
    check.reads();
    check.lists();
    check.registers();
    let cycles = check.dependencies.cycles().into_iter().map(|cycle| Anomaly {
        name: cycle.name,
        why: "each of these transactions must come before the next one, and the last before the first"
            .to_owned(),
        transactions: cycle.transactions,
    });
    check.anomalies.into_iter().chain(cycles).collect()
}

/// The writes to one key by one transaction, in order.
type Writes = BTreeMap<(usize, u64), Vec<u64>>;

struct Check<'a> {
    history: &'a [Transaction],
    /// The transaction that wrote a value to a key.
    writers: BTreeMap<(u64, u64), usize>,
    writes: Writes,
    anomalies: Vec<Anomaly>,
    dependencies: Dependencies,
}

impl<'a> Check<'a> {
    fn new(history: &'a [Transaction]) -> Check<'a> {
        let (mut writers, mut writes) = (BTreeMap::new(), Writes::new());
        for (at, transaction) in history.iter().enumerate() {
            for access in &transaction.accesses {
                let (Access::Append(key, value) | Access::Write(key, value)) = *access else { continue };
                assert!(writers.insert((key, value), at).is_none(), "{value} was written to {key} twice");
                writes.entry((at, key)).or_default().push(value);
            }
        }
        let times = |transaction: &Transaction| match transaction.fate {
            Fate::Committed => Some((transaction.start_ns, Some(transaction.end_ns))),
            Fate::Unknown => Some((transaction.start_ns, None)),
            Fate::Aborted => None,
        };
        let dependencies = Dependencies::in_time(&history.iter().map(times).collect::<Vec<_>>());
        Check { history, writers, writes, anomalies: Vec::new(), dependencies }
    }

    fn committed(&self) -> impl Iterator<Item = (usize, &'a Transaction)> + use<'a> {
        self.history.iter().enumerate().filter(|(_, transaction)| transaction.fate == Fate::Committed)
    }

    fn found(&mut self, name: &'static str, why: String, transactions: &[usize]) {
        self.anomalies.push(Anomaly { name, why, transactions: transactions.to_vec() });
    }

    /// The anomalies that a single read shows.
    fn reads(&mut self) {
        for (at, transaction) in self.committed() {
            let mut own: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
            for access in &transaction.accesses {
                match access {
                    Access::Append(key, value) | Access::Write(key, value) => {
                        own.entry(*key).or_default().push(*value)
                    }
                    Access::List(key, list) => {
                        let own = own.get(key).map_or(&[][..], Vec::as_slice);
                        if !list.ends_with(own) {
                            let why = format!("it appended {own:?} to {key}, and then read {list:?}");
                            self.found("internal", why, &[at]);
                        }
                        let different: BTreeSet<&u64> = list.iter().collect();
                        if different.len() < list.len() {
                            self.found("duplicate elements", format!("{key} is {list:?}"), &[at]);
                        }
                        list.iter().for_each(|&value| self.seen(at, *key, value));
                        self.intermediate(at, *key, list.last().copied());
                    }
                    Access::Read(key, value) => {
                        if let Some(last) = own.get(key).and_then(|own| own.last())
                            && *value != Some(*last)
                        {
                            let why = format!("it wrote {last} to {key}, and then read {value:?}");
                            self.found("internal", why, &[at]);
                        }
                        if let Some(value) = value {
                            self.seen(at, *key, *value);
                        }
                        self.intermediate(at, *key, *value);
                    }
                }
            }
        }
    }

    /// A transaction saw this value.
    fn seen(&mut self, reader: usize, key: u64, value: u64) {
        match self.writers.get(&(key, value)).copied() {
            None => self.found("unwritten value", format!("{value} in {key} was never written"), &[reader]),
            Some(writer) if self.history[writer].fate == Fate::Aborted => {
                let why = format!("{value} in {key} is of a transaction that did not run");
                self.found("G1a", why, &[writer, reader]);
            }
            Some(_) => {}
        }
    }

    /// A transaction saw this value as the last one of a key.
    fn intermediate(&mut self, reader: usize, key: u64, value: Option<u64>) {
        let Some(value) = value else { return };
        let Some(&writer) = self.writers.get(&(key, value)) else { return };
        let last = self.writes[&(writer, key)].last();
        if writer != reader && last != Some(&value) {
            let why = format!("{value} in {key} was only there within a transaction");
            self.found("G1b", why, &[writer, reader]);
        }
    }

    /// The dependencies that lists show.
    fn lists(&mut self) {
        // The longest state of each list, and the transaction that read it.
        let mut longest: BTreeMap<u64, (&[u64], usize)> = BTreeMap::new();
        for (at, transaction) in self.committed() {
            for access in &transaction.accesses {
                let Access::List(key, list) = access else { continue };
                let known = longest.entry(*key).or_insert((list, at));
                if list.len() > known.0.len() {
                    *known = (list, at);
                }
            }
        }
        // Appends that certainly happened, but that no read shows, come after all reads.
        let mut unseen: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        for (at, transaction) in self.committed() {
            for access in &transaction.accesses {
                if let Access::Append(key, value) = access
                    && longest.get(key).is_some_and(|(list, _)| !list.contains(value))
                {
                    unseen.entry(*key).or_default().push(at);
                }
            }
        }
        let none = Vec::new();
        for (key, (list, _)) in &longest {
            let writers: Vec<usize> =
                list.iter().filter_map(|value| self.writers.get(&(*key, *value)).copied()).collect();
            writers.windows(2).for_each(|pair| self.dependencies.add(pair[0], pair[1], Reason::Ww, false));
        }
        for (at, transaction) in self.committed() {
            for access in &transaction.accesses {
                let Access::List(key, list) = access else { continue };
                let (all, reader) = longest[key];
                if !all.starts_with(list) {
                    let common = list.iter().zip(all).take_while(|(one, other)| one == other).count();
                    let why = format!(
                        "{common} elements of list {key} are equal in both reads; then comes {} in one, and {} in the other",
                        list[common], all[common]
                    );
                    self.found("incompatible order", why, &[at, reader]);
                    continue;
                }
                let writer = |value: &u64| self.writers.get(&(*key, *value)).copied();
                if let Some(before) = list.last().and_then(writer) {
                    self.dependencies.add(before, at, Reason::Wr, false);
                }
                let next: Vec<usize> = match all.get(list.len()) {
                    Some(value) => writer(value).into_iter().collect(),
                    None => unseen.get(key).unwrap_or(&none).clone(),
                };
                next.into_iter().for_each(|after| self.dependencies.add(at, after, Reason::Rw, false));
            }
        }
    }

    /// The dependencies that registers show.
    fn registers(&mut self) {
        // For each register and value, the transactions that read it without having written it before.
        let mut readers: BTreeMap<(u64, Option<u64>), Vec<usize>> = BTreeMap::new();
        // Pairs of values of a register, in their order, and whether that is inferred from the real time.
        let mut order: BTreeSet<(u64, Option<u64>, u64, bool)> = BTreeSet::new();
        for (at, transaction) in self.committed() {
            let mut known: BTreeMap<u64, Option<u64>> = BTreeMap::new();
            for access in &transaction.accesses {
                match *access {
                    Access::Read(key, value) => {
                        if self.writers.get(&(key, value.unwrap_or(u64::MAX))) != Some(&at) {
                            readers.entry((key, value)).or_default().push(at);
                        }
                        known.insert(key, value);
                    }
                    Access::Write(key, value) => {
                        if let Some(old) = known.insert(key, Some(value)) {
                            order.insert((key, old, value, false));
                        }
                    }
                    _ => {}
                }
            }
        }
        for (key, writes) in self.last_writes(&readers) {
            for (value, writer) in &writes {
                // The writes that started after this one ended, without those that another one of them precedes.
                let end_ns = match self.history[*writer].fate {
                    Fate::Committed => self.history[*writer].end_ns,
                    _ => u64::MAX,
                };
                let later = || writes.iter().filter(|(_, other)| self.history[*other].start_ns > end_ns);
                let ends = later().filter(|(_, other)| self.history[*other].fate == Fate::Committed);
                let first_end = ends.map(|(_, other)| self.history[*other].end_ns).min().unwrap_or(u64::MAX);
                let next = later().filter(|(_, other)| self.history[*other].start_ns <= first_end);
                order.extend(next.map(|(next, _)| (key, Some(*value), *next, true)));
                // Every register begins without a value.
                order.insert((key, None, *value, false));
            }
        }
        for (key, old, new, timed) in order {
            let Some(&after) = self.writers.get(&(key, new)) else { continue };
            let before = old.and_then(|old| self.writers.get(&(key, old)).copied());
            before.into_iter().for_each(|before| self.dependencies.add(before, after, Reason::Ww, timed));
            for &reader in readers.get(&(key, old)).into_iter().flatten() {
                self.dependencies.add(reader, after, Reason::Rw, timed);
            }
        }
        for ((key, value), readers) in readers {
            let writer = value.and_then(|value| self.writers.get(&(key, value)).copied());
            for (writer, reader) in
                writer.into_iter().flat_map(|writer| readers.iter().map(move |r| (writer, *r)))
            {
                self.dependencies.add(writer, reader, Reason::Wr, false);
            }
        }
    }

    /// For each register, the values that transactions left in it: of those that certainly ran, and of those whose value was read.
    fn last_writes(
        &self,
        readers: &BTreeMap<(u64, Option<u64>), Vec<usize>>,
    ) -> BTreeMap<u64, Vec<(u64, usize)>> {
        let mut writes: BTreeMap<u64, Vec<(u64, usize)>> = BTreeMap::new();
        for ((writer, key), values) in &self.writes {
            let transaction = &self.history[*writer];
            let is_register =
                transaction.accesses.iter().any(|a| matches!(a, Access::Write(k, _) if k == key));
            let Some(value) = values.last().filter(|_| is_register) else { continue };
            let ran = match transaction.fate {
                Fate::Committed => true,
                Fate::Unknown => readers.contains_key(&(*key, Some(*value))),
                Fate::Aborted => false,
            };
            if ran {
                writes.entry(*key).or_default().push((*value, *writer));
            }
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::Access::{Append, List, Read, Write};
    use super::*;
    use crate::random::Random;

    fn at(start_ns: u64, end_ns: u64, accesses: Vec<Access>) -> Transaction {
        Transaction { start_ns, end_ns, fate: Fate::Committed, accesses }
    }

    fn names(history: &[Transaction]) -> Vec<&'static str> {
        check(history).iter().map(|anomaly| anomaly.name).collect()
    }

    /// Concurrent transactions on lists and registers. Each takes effect at one moment between its start and its end. Some have an unknown
    /// outcome, and some did not run.
    fn correct(count: u64, keys: u64, seed: u64) -> Vec<Transaction> {
        let mut random = Random::new(seed);
        let mut free = [0; 8];
        let mut planned: Vec<(u64, u64, u64)> = (0..count)
            .map(|_| {
                let client = (0..free.len()).min_by_key(|&client| free[client]).unwrap();
                let start = free[client] + 1 + random.below(20);
                let effect = start + 1 + random.below(50);
                free[client] = effect + 1 + random.below(50);
                (effect, start, free[client])
            })
            .collect();
        planned.sort_unstable();
        let (mut lists, mut registers) = (BTreeMap::<u64, Vec<u64>>::new(), BTreeMap::<u64, u64>::new());
        let mut value = 0;
        let transaction = |(_, start_ns, end_ns)| {
            let fate = match random.below(20) {
                0 => Fate::Aborted,
                1 => Fate::Unknown,
                _ => Fate::Committed,
            };
            let runs = fate == Fate::Committed || fate == Fate::Unknown && random.chance(50);
            let mut accesses = Vec::new();
            for _ in 0..=random.below(4) {
                let key = random.below(keys);
                value += 1;
                // Lists have even keys, registers odd ones.
                accesses.push(match (key.is_multiple_of(2), random.chance(50)) {
                    (true, true) => {
                        if runs {
                            lists.entry(key).or_default().push(value);
                        }
                        Append(key, value)
                    }
                    (true, false) => List(key, lists.get(&key).cloned().unwrap_or_default()),
                    (false, true) => {
                        if runs {
                            registers.insert(key, value);
                        }
                        Write(key, value)
                    }
                    (false, false) => Read(key, registers.get(&key).copied()),
                });
            }
            Transaction { start_ns, end_ns, fate, accesses }
        };
        planned.into_iter().map(transaction).collect()
    }

    #[test]
    fn correct_histories_have_no_anomaly() {
        for seed in 0..30 {
            assert_eq!(check(&correct(600, 12, seed)), [], "seed {seed}");
        }
    }

    #[test]
    fn stale_reads_in_correct_histories_are_caught() {
        let mut injected = 0;
        for seed in 0..60 {
            let mut history = correct(300, 6, seed);
            // A transaction that only reads, returns a state that was over when it started.
            let over = |history: &[Transaction], reader: &Transaction, key: u64| {
                let writes = |t: &&Transaction| {
                    t.fate == Fate::Committed
                        && t.end_ns < reader.start_ns
                        && t.accesses.iter().any(|a| matches!(a, Append(k, _) | Write(k, _) if *k == key))
                };
                history.iter().filter(writes).count() > 0
            };
            let found = (history.len() / 2..history.len()).find_map(|at| match &history[at] {
                Transaction { fate: Fate::Committed, accesses, .. } if accesses.len() == 1 => match accesses
                    [0]
                {
                    List(key, _) if over(&history, &history[at], key) => Some((at, List(key, Vec::new()))),
                    Read(key, Some(_)) if over(&history, &history[at], key) => Some((at, Read(key, None))),
                    _ => None,
                },
                _ => None,
            });
            let Some((at, stale)) = found else { continue };
            history[at].accesses = vec![stale];
            assert!(names(&history).iter().any(|name| name.starts_with('G')), "seed {seed}");
            injected += 1;
        }
        assert!(injected > 40, "{injected}");
    }

    #[test]
    fn lost_appends_are_caught() {
        let lost =
            [at(0, 1, vec![Append(1, 7)]), at(2, 3, vec![Append(1, 8)]), at(4, 5, vec![List(1, vec![8])])];
        assert_eq!(names(&lost), ["G-single-realtime"]);
        let all_lost = [at(0, 1, vec![Append(1, 7)]), at(4, 5, vec![List(1, vec![])])];
        assert_eq!(names(&all_lost), ["G-single-realtime"]);
    }

    #[test]
    fn single_reads_show_dirty_intermediate_and_wrong_values() {
        let aborted = Transaction { fate: Fate::Aborted, ..at(0, 9, vec![Append(1, 7), Write(2, 7)]) };
        assert_eq!(names(&[aborted.clone(), at(0, 9, vec![List(1, vec![7])])]), ["G1a"]);
        assert_eq!(names(&[aborted, at(0, 9, vec![Read(2, Some(7))])]), ["G1a"]);
        let twice = at(0, 9, vec![Append(1, 7), Append(1, 8), Write(2, 7), Write(2, 8)]);
        assert!(names(&[twice.clone(), at(0, 9, vec![List(1, vec![7])])]).contains(&"G1b"));
        assert!(names(&[twice, at(0, 9, vec![Read(2, Some(7))])]).contains(&"G1b"));
        assert_eq!(names(&[at(0, 9, vec![Read(2, Some(7))])]), ["unwritten value"]);
        assert!(names(&[at(0, 9, vec![Append(1, 7), List(1, vec![])])]).contains(&"internal"));
        assert!(names(&[at(0, 9, vec![Write(1, 7), Read(1, None)])]).contains(&"internal"));
        let doubled = [at(0, 9, vec![Append(1, 7)]), at(0, 9, vec![List(1, vec![7, 7])])];
        assert!(names(&doubled).contains(&"duplicate elements"));
        let forked = [
            at(0, 9, vec![Append(1, 7)]),
            at(0, 9, vec![Append(1, 8)]),
            at(0, 9, vec![List(1, vec![7, 8])]),
            at(0, 9, vec![List(1, vec![8])]),
        ];
        assert!(names(&forked).contains(&"incompatible order"));
    }

    #[test]
    fn write_skew_and_lost_updates_are_caught() {
        // Each reads what the other one writes.
        let skew = [
            at(0, 9, vec![Read(1, None), Write(2, 5)]),
            at(0, 9, vec![Read(2, None), Write(1, 6)]),
            at(20, 21, vec![Read(1, Some(6)), Read(2, Some(5))]),
        ];
        assert_eq!(names(&skew), ["G2"]);
        let skew = [
            at(0, 9, vec![List(1, vec![]), Append(2, 5)]),
            at(0, 9, vec![List(2, vec![]), Append(1, 6)]),
            at(20, 21, vec![List(1, vec![6]), List(2, vec![5])]),
        ];
        assert_eq!(names(&skew), ["G2"]);
        // Both replace the same value.
        let lost = [
            at(0, 1, vec![Write(1, 1)]),
            at(2, 9, vec![Read(1, Some(1)), Write(1, 2)]),
            at(2, 9, vec![Read(1, Some(1)), Write(1, 3)]),
        ];
        assert_eq!(names(&lost), ["G2"]);
    }

    #[test]
    fn fractured_reads_and_circular_information_are_caught() {
        // The reader sees one of two writes of a transaction.
        let fractured = [
            at(0, 9, vec![Append(1, 1), Append(2, 1)]),
            at(0, 9, vec![List(1, vec![1]), List(2, vec![])]),
            at(20, 21, vec![List(2, vec![1])]),
        ];
        assert_eq!(names(&fractured), ["G-single"]);
        let circular =
            [at(0, 9, vec![Append(1, 1), List(2, vec![1])]), at(0, 9, vec![Append(2, 1), List(1, vec![1])])];
        assert_eq!(names(&circular), ["G1c"]);
        let interleaved = [
            at(0, 9, vec![Append(1, 1), Append(2, 1)]),
            at(0, 9, vec![Append(1, 2), Append(2, 2)]),
            at(20, 21, vec![List(1, vec![1, 2]), List(2, vec![2, 1])]),
        ];
        assert_eq!(names(&interleaved), ["G0"]);
    }
}
