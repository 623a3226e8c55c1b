//! Cycles among the dependencies of transactions, named as by Adya, and by Elle.
//!
//! A transaction must come before another one when the other one overwrites its write (ww), reads its write (wr), or overwrites what it read
//! (rw). It also must when it ended before the other one started. Serializable transactions have an order, and so no cycle.
//!
//! | cycle of | name |
//! |---|---|
//! | ww | G0 |
//! | ww and wr | G1c |
//! | these and one rw | G-single |
//! | these and several rw | G2 |
//!
//! When a cycle needs the real time, `-realtime` is added to its name. Such a history may be serializable, but not strictly.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Number of edges of a component from which a cycle is searched.
const STARTS: usize = 2000;

/// The reason why a transaction must come before another one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reason {
    /// The second one overwrites a write of the first one.
    Ww,
    /// The second one reads a write of the first one.
    Wr,
    /// The second one overwrites what the first one read.
    Rw,
    /// The first one ended before the second one started.
    Time,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Edge {
    to: usize,
    reason: Reason,
    /// Whether it was inferred from the real time.
    timed: bool,
}

/// The dependencies of transactions, which are given by their indexes.
#[derive(Debug)]
pub struct Dependencies {
    transactions: usize,
    /// The edges of each transaction. Behind the transactions are moments: each ended transaction leads to the moment of its end, each moment
    /// to the next one, and the last moment before its start leads to a transaction.
    edges: Vec<Vec<Edge>>,
}

/// Transactions that cannot be in any order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cycle {
    /// The name of the anomaly.
    pub name: &'static str,
    /// The transactions. Each must come before the next one, and the last before the first.
    pub transactions: Vec<usize>,
}

impl Dependencies {
    /// Dependencies from the real time alone. `None` stands for a transaction that did not run, and an end of `None` for an indefinite error.
    pub fn in_time(transactions: &[Option<(u64, Option<u64>)>]) -> Dependencies {
        let count = transactions.len();
        let mut ends: Vec<(u64, usize)> = transactions
            .iter()
            .enumerate()
            .filter_map(|(at, times)| Some((times.as_ref()?.1?, at)))
            .collect();
        ends.sort_unstable();
        let mut edges = vec![Vec::new(); count + ends.len()];
        let time = |to| Edge { to, reason: Reason::Time, timed: true };
        for (moment, (_, transaction)) in ends.iter().enumerate() {
            edges[*transaction].push(time(count + moment));
            if moment + 1 < ends.len() {
                edges[count + moment].push(time(count + moment + 1));
            }
        }
        for (at, times) in transactions.iter().enumerate() {
            let Some((start_ns, _)) = times else { continue };
            let before = ends.partition_point(|(end_ns, _)| end_ns < start_ns);
            if before > 0 {
                edges[count + before - 1].push(time(at));
            }
        }
        Dependencies { transactions: count, edges }
    }

    /// `first` must come before `second`. `timed` tells whether that was inferred from the real time.
    pub fn add(&mut self, first: usize, second: usize, reason: Reason, timed: bool) {
        if first != second {
            self.edges[first].push(Edge { to: second, reason, timed });
        }
    }

    /// For each group of transactions that have no order, a short cycle of the worst kind.
    pub fn cycles(&self) -> Vec<Cycle> {
        let components = self.components();
        components.iter().filter_map(|component| self.worst_cycle(component)).collect()
    }

    fn worst_cycle(&self, component: &[usize]) -> Option<Cycle> {
        use Reason::{Rw, Time, Wr, Ww};
        let inside: BTreeSet<usize> = component.iter().copied().collect();
        // The edge that makes the kind, the other edges of the cycle, and whether the real time counts.
        let kinds: [(&str, Reason, &[Reason], bool); 8] = [
            ("G0", Ww, &[Ww], false),
            ("G1c", Wr, &[Ww, Wr], false),
            ("G-single", Rw, &[Ww, Wr], false),
            ("G2", Rw, &[Ww, Wr, Rw], false),
            ("G0-realtime", Ww, &[Ww, Time], true),
            ("G1c-realtime", Wr, &[Ww, Wr, Time], true),
            ("G-single-realtime", Rw, &[Ww, Wr, Time], true),
            ("G2-realtime", Rw, &[Ww, Wr, Rw, Time], true),
        ];
        kinds.into_iter().find_map(|(name, first, others, timed)| {
            let starts = component.iter().flat_map(|&from| {
                let edges = self.edges[from].iter();
                edges
                    .filter(|edge| edge.reason == first && (timed || !edge.timed))
                    .map(move |edge| (from, edge.to))
            });
            let mut shortest: Option<Vec<usize>> = None;
            for (from, to) in starts.filter(|(_, to)| inside.contains(to)).take(STARTS) {
                let most = shortest.as_ref().map_or(usize::MAX, Vec::len);
                let path = self
                    .path(to, from, &inside, |edge| others.contains(&edge.reason) && (timed || !edge.timed));
                let path = path.map(|path| {
                    path.into_iter().filter(|&at| at < self.transactions).collect::<Vec<usize>>()
                });
                if let Some(path) = path.filter(|path| path.len() < most) {
                    let is_pair = path.len() == 2;
                    shortest = Some(path);
                    if is_pair {
                        break;
                    }
                }
            }
            shortest.map(|transactions| Cycle { name, transactions })
        })
    }

    /// The shortest path between two nodes of a component.
    fn path(
        &self,
        from: usize,
        to: usize,
        inside: &BTreeSet<usize>,
        allowed: impl Fn(&Edge) -> bool,
    ) -> Option<Vec<usize>> {
        let mut before = BTreeMap::from([(from, from)]);
        let mut open = VecDeque::from([from]);
        while let Some(at) = open.pop_front() {
            if at == to {
                let mut path = vec![to];
                while let Some(&previous) = path.last().and_then(|last| before.get(last))
                    && Some(&previous) != path.last()
                {
                    path.push(previous);
                }
                path.reverse();
                return Some(path);
            }
            for edge in self.edges[at].iter().filter(|edge| inside.contains(&edge.to) && allowed(edge)) {
                if let std::collections::btree_map::Entry::Vacant(entry) = before.entry(edge.to) {
                    entry.insert(at);
                    open.push_back(edge.to);
                }
            }
        }
        None
    }

    /// The strongly connected components with more than one node: Tarjan's algorithm, without recursion.
    fn components(&self) -> Vec<Vec<usize>> {
        const NEW: usize = usize::MAX;
        let count = self.edges.len();
        let (mut index, mut low, mut on_stack) = (vec![NEW; count], vec![0; count], vec![false; count]);
        let (mut stack, mut components, mut next) = (Vec::new(), Vec::new(), 0);
        for root in 0..count {
            // The nodes on the way from the root, each with the number of its edges that were followed.
            let mut way = if index[root] == NEW { vec![(root, 0)] } else { continue };
            while let Some((at, followed)) = way.last_mut() {
                let at = *at;
                if *followed == 0 {
                    (index[at], low[at], on_stack[at]) = (next, next, true);
                    stack.push(at);
                    next += 1;
                }
                if let Some(edge) = self.edges[at].get(*followed) {
                    *followed += 1;
                    if index[edge.to] == NEW {
                        way.push((edge.to, 0));
                    } else if on_stack[edge.to] {
                        low[at] = low[at].min(index[edge.to]);
                    }
                    continue;
                }
                way.pop();
                if let Some((parent, _)) = way.last() {
                    low[*parent] = low[*parent].min(low[at]);
                }
                if low[at] == index[at] {
                    let begin = stack.iter().rposition(|&node| node == at).expect("it is on the stack");
                    let component = stack.split_off(begin);
                    component.iter().for_each(|&node| on_stack[node] = false);
                    if component.len() > 1 {
                        components.push(component);
                    }
                }
            }
        }
        components
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transactions that overlap, so that the real time says nothing.
    fn together(count: usize) -> Dependencies {
        Dependencies::in_time(&vec![Some((0, Some(10))); count])
    }

    fn names(dependencies: &Dependencies) -> Vec<&'static str> {
        dependencies.cycles().iter().map(|cycle| cycle.name).collect()
    }

    #[test]
    fn cycles_are_named_by_their_edges() {
        use Reason::{Rw, Wr, Ww};
        for (reasons, name) in
            [([Ww, Ww, Ww], "G0"), ([Ww, Wr, Ww], "G1c"), ([Ww, Wr, Rw], "G-single"), ([Rw, Wr, Rw], "G2")]
        {
            let mut dependencies = together(4);
            for (at, reason) in reasons.into_iter().enumerate() {
                dependencies.add(at, (at + 1) % 3, reason, false);
            }
            // This one depends on the cycle, but is not in it.
            dependencies.add(0, 3, Ww, false);
            let cycles = dependencies.cycles();
            assert_eq!(cycles.len(), 1);
            assert_eq!(cycles[0].name, name);
            let mut members = cycles[0].transactions.clone();
            members.sort_unstable();
            assert_eq!(members, [0, 1, 2]);
        }
    }

    #[test]
    fn the_shortest_cycle_of_the_worst_kind_is_shown() {
        let mut dependencies = together(5);
        for at in 0..5 {
            dependencies.add(at, (at + 1) % 5, Reason::Wr, false);
        }
        dependencies.add(2, 1, Reason::Wr, false);
        let cycles = dependencies.cycles();
        assert_eq!((cycles[0].name, cycles[0].transactions.len()), ("G1c", 2));
    }

    #[test]
    fn without_a_cycle_there_is_an_order() {
        let mut dependencies = together(3);
        dependencies.add(0, 1, Reason::Ww, false);
        dependencies.add(0, 2, Reason::Rw, false);
        dependencies.add(2, 1, Reason::Wr, false);
        assert!(names(&dependencies).is_empty());
    }

    #[test]
    fn real_time_orders_operations_that_do_not_overlap() {
        let times = [Some((0, Some(1))), Some((2, Some(3))), Some((4, None)), None];
        let mut dependencies = Dependencies::in_time(&times);
        assert!(names(&dependencies).is_empty());
        dependencies.add(1, 0, Reason::Rw, false);
        assert_eq!(names(&dependencies), ["G-single-realtime"]);
        let mut dependencies = Dependencies::in_time(&times);
        dependencies.add(2, 0, Reason::Wr, false);
        assert_eq!(
            names(&dependencies),
            ["G1c-realtime"],
            "an unknown outcome cannot take effect before its start"
        );
        let mut dependencies = Dependencies::in_time(&times);
        dependencies.add(0, 2, Reason::Wr, false);
        assert!(names(&dependencies).is_empty());
    }
}
