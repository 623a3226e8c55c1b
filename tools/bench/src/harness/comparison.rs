//! Throughput and CPU time of several systems under several workloads, relative to the first system.

use anyhow::{Context, Result};

use super::figures::{Rounds, geometric_mean, thousands};
use super::plot::Bars;
use super::redis_benchmark::Throughput;
use super::report::{Conditions, Report, Table};
use super::{RoundLength, Run};

/// The column of the system that the others are compared with.
const REFERENCE: usize = 0;

/// Whether the peer is Valkey. Otherwise it is Redis.
pub(crate) fn has_valkey() -> bool {
    std::env::var_os("KVORUM_VALKEY").is_some()
}

/// The results so far.
pub(crate) struct Comparison {
    systems: Vec<String>,
    workloads: Vec<Measured>,
}

struct Measured {
    name: &'static str,
    /// Each has one row.
    rates: Rounds,
    cpu_us: Rounds,
}

impl Comparison {
    pub(crate) fn new(systems: Vec<String>) -> Comparison {
        Comparison { systems, workloads: Vec::new() }
    }

    /// Measures a workload on the systems in turns. `measure` gets the index of a system.
    pub(crate) async fn add(
        &mut self,
        name: &'static str,
        rounds: u32,
        measure: impl AsyncFn(usize) -> Result<Throughput>,
    ) -> Result<()> {
        let mut rates = Rounds::new(1, self.systems.len());
        let mut cpu_us = rates.clone();
        let mut order: Vec<_> = self.systems.iter().enumerate().collect();
        for round in 1..=rounds {
            for &(column, system) in &order {
                let label = format!("round {round}: {name} on {system}");
                let result = measure(column).await.context(label.clone())?;
                eprintln!("{label}: {:.0}/s, {:.2} µs", result.rate, result.server_us);
                rates.push(0, column, result.rate);
                cpu_us.push(0, column, result.server_us);
            }
            // A system's background work can slow the next one.
            order.reverse();
        }
        self.workloads.push(Measured { name, rates, cpu_us });
        Ok(())
    }

    /// Prints the tables and writes the plot. `reference` describes the settings of the first system.
    pub(crate) fn publish(
        &self,
        name: &str,
        reference: &str,
        run: &Run,
        length: RoundLength,
        conditions: Conditions,
    ) -> Result<()> {
        let title = format!("Throughput relative to {} {reference}", self.systems[REFERENCE]);
        let legend = format!(
            "{title}: median of {} interleaved rounds of at least {} s (lowest–highest), and requests per second",
            run.rounds, length.seconds
        );
        let cpu_table = self.table(|workload| &workload.cpu_us, |us| format!("{us:.2} µs"));
        let mut notes = vec![format!("CPU time of all servers per request:\n\n{cpu_table}")];
        if !has_valkey() {
            notes.push("The reference is Redis, because KVORUM_VALKEY is not set.".to_owned());
        }
        let table = self.table(|workload| &workload.rates, thousands);
        let groups = self.workloads.iter().map(|Measured { name, rates, .. }| {
            let ratios = (1..self.systems.len()).map(|column| rates.ratios(0, column, REFERENCE));
            ((*name).to_owned(), ratios.collect())
        });
        let axis = "ratio of requests per second";
        let series = self.systems[1..].to_vec();
        let plot = Bars { title, axis, series, groups: groups.collect(), mark: Some(1.0) };
        Report { name, run, conditions, legend, table, notes, plot: plot.draw()? }.publish()
    }

    fn table(&self, rounds: fn(&Measured) -> &Rounds, unit: fn(f64) -> String) -> Table {
        let mut table = Table::new(["Workload"].into_iter().chain(self.systems.iter().map(String::as_str)));
        for workload in &self.workloads {
            let rounds = rounds(workload);
            let cells = rounds.spreads(0).into_iter().enumerate().map(|(column, spread)| match column {
                REFERENCE => spread.shown(unit),
                _ => format!("{}, {}", rounds.ratios(0, column, REFERENCE), unit(spread.middle)),
            });
            table.row([workload.name.to_owned()].into_iter().chain(cells));
        }
        let means = (0..self.systems.len()).map(|column| {
            let ratios = self.workloads.iter().map(|workload| rounds(workload).ratio(0, column, REFERENCE));
            format!("{:.2}", geometric_mean(&ratios.collect::<Vec<_>>()))
        });
        table.row(["geometric mean".to_owned()].into_iter().chain(means));
        table
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn the_table_has_ratios_per_round_and_their_geometric_mean() {
        let mut comparison = Comparison::new(["peer", "ours"].map(str::to_owned).into());
        for (name, rates) in [("set", [[10.0, 20.0, 30.0], [5.0, 8.0, 18.0]]), ("get", [[1.0; 3], [8.0; 3]])]
        {
            let rates = RefCell::new(rates.map(IntoIterator::into_iter));
            let measure = async |column: usize| {
                Ok(Throughput { rate: rates.borrow_mut()[column].next().unwrap(), server_us: 1.0 })
            };
            comparison.add(name, 3, measure).await.unwrap();
        }
        let text = comparison.table(|workload| &workload.rates, |rate| rate.to_string()).to_string();
        assert!(text.contains("| set | 20 (10–30) | 0.50 (0.40–0.60), 8 |"), "{text}");
        assert!(text.ends_with("| geometric mean | 1.00 | 2.00 |\n"), "{text}");
    }
}
