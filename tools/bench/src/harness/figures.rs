//! Medians with their spread, processor time, and numbers in a readable form.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;
use kvorum_testkit::os::process::cpu_time;

/// Lowest number, median and highest number.
pub(crate) fn median(numbers: &mut [f64]) -> (f64, f64, f64) {
    numbers.sort_by(f64::total_cmp);
    let n = numbers.len();
    let middle = if n % 2 == 1 { numbers[n / 2] } else { (numbers[n / 2 - 1] + numbers[n / 2]) / 2.0 };
    (numbers[0], middle, numbers[n - 1])
}

/// The results of all rounds.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Spread {
    pub(crate) low: f64,
    pub(crate) middle: f64,
    pub(crate) high: f64,
}

impl Spread {
    /// The spread of at least one number.
    pub(crate) fn of(numbers: &[f64]) -> Spread {
        let (low, middle, high) = median(&mut numbers.to_vec());
        Spread { low, middle, high }
    }

    /// The median, and the other two in brackets.
    pub(crate) fn shown(self, number: fn(f64) -> String) -> String {
        format!("{} ({}–{})", number(self.middle), number(self.low), number(self.high))
    }

    /// The spread in another unit.
    pub(crate) fn times(self, factor: f64) -> Spread {
        Spread { low: self.low * factor, middle: self.middle * factor, high: self.high * factor }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown(digits))
    }
}

/// The numbers of each cell of a table, round by round.
#[derive(Clone, Debug)]
pub(crate) struct Rounds {
    columns: usize,
    cells: Vec<Vec<f64>>,
}

impl Rounds {
    pub(crate) fn new(rows: usize, columns: usize) -> Rounds {
        Rounds { columns, cells: vec![Vec::new(); rows * columns] }
    }

    pub(crate) fn push(&mut self, row: usize, column: usize, number: f64) {
        self.cells[row * self.columns + column].push(number);
    }

    /// Adds a number to each column.
    pub(crate) fn push_row(&mut self, row: usize, numbers: impl IntoIterator<Item = f64>) {
        numbers.into_iter().enumerate().for_each(|(column, number)| self.push(row, column, number));
    }

    /// The spread of each column.
    pub(crate) fn spreads(&self, row: usize) -> Vec<Spread> {
        (0..self.columns).map(|column| self.spread(row, column)).collect()
    }

    pub(crate) fn spread(&self, row: usize, column: usize) -> Spread {
        Spread::of(&self.cells[row * self.columns + column])
    }

    /// The median of the ratios of two columns. The numbers of one round are measured right after each other, so their ratio changes less
    /// than the speed of the machine.
    pub(crate) fn ratio(&self, row: usize, column: usize, to: usize) -> f64 {
        self.ratios(row, column, to).middle
    }

    /// The same median, with the lowest and the highest ratio.
    pub(crate) fn ratios(&self, row: usize, column: usize, to: usize) -> Spread {
        Spread::of(&self.ratio_per_round(row, column, to))
    }

    /// The same median, with its confidence interval: at least 95 % from six rounds on.
    pub(crate) fn ratio_interval(&self, row: usize, column: usize, to: usize) -> Spread {
        let mut ratios = self.ratio_per_round(row, column, to);
        ratios.sort_by(f64::total_cmp);
        // The number of rounds below the true median is binomial, with a standard deviation of √n / 2.
        let n = ratios.len() as f64;
        let outliers = ((n - 1.0) / 2.0 - n.sqrt()) as usize;
        Spread::of(&ratios[outliers..ratios.len() - outliers])
    }

    fn ratio_per_round(&self, row: usize, column: usize, to: usize) -> Vec<f64> {
        let [numbers, others] = [column, to].map(|column| &self.cells[row * self.columns + column]);
        numbers.iter().zip(others).map(|(number, other)| number / other).collect()
    }
}

/// The processor time that processes take from a moment on.
pub(crate) struct Busy<'a> {
    pids: &'a [u32],
    before: Vec<Duration>,
    began: Instant,
}

impl Busy<'_> {
    pub(crate) fn since_now(pids: &[u32]) -> Result<Busy<'_>> {
        Ok(Busy { pids, before: cpu_times(pids)?, began: Instant::now() })
    }

    /// The time of each process so far, in percent of a core.
    pub(crate) fn percents(&self) -> Result<Vec<f64>> {
        let (after, took) = (cpu_times(self.pids)?, self.began.elapsed().as_secs_f64());
        let times = after.into_iter().zip(&self.before).map(|(after, before)| after.saturating_sub(*before));
        Ok(times.map(|time| 100.0 * time.as_secs_f64() / took).collect())
    }
}

fn cpu_times(pids: &[u32]) -> Result<Vec<Duration>> {
    pids.iter().map(|pid| cpu_time(*pid)).collect()
}

/// The geometric mean, which is the right mean of ratios.
pub(crate) fn geometric_mean(ratios: &[f64]) -> f64 {
    let logarithms: f64 = ratios.iter().map(|ratio| ratio.ln()).sum();
    (logarithms / ratios.len() as f64).exp()
}

/// Thousands, with one digit after the point.
pub(crate) fn thousands(rate: f64) -> String {
    format!("{:.1} k", rate / 1e3)
}

/// Three significant digits.
pub(crate) fn digits(number: f64) -> String {
    match number {
        n if n >= 99.95 => format!("{n:.0}"),
        n if n >= 9.995 => format!("{n:.1}"),
        n => format!("{n:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_of_few_and_of_many() {
        assert_eq!(median(&mut [3.0, 1.0, 2.0]), (1.0, 2.0, 3.0));
        assert_eq!(median(&mut [4.0, 1.0, 2.0, 3.0]), (1.0, 2.5, 4.0));
    }

    #[test]
    fn cells_do_not_mix() {
        let mut rounds = Rounds::new(2, 2);
        for (n, (row, column)) in [(0, 0), (0, 1), (1, 0), (1, 1)].into_iter().enumerate() {
            for round in 0..3 {
                rounds.push(row, column, (10 * n + round) as f64);
            }
        }
        assert_eq!(rounds.spread(1, 0), Spread { low: 20.0, middle: 21.0, high: 22.0 });
        assert_eq!(rounds.spread(0, 1).times(2.0), Spread { low: 20.0, middle: 22.0, high: 24.0 });
    }

    #[test]
    fn ratios_that_cancel_out_mean_one() {
        assert!((geometric_mean(&[0.5, 2.0]) - 1.0).abs() < 1e-9);
        assert!((geometric_mean(&[2.0, 2.0, 2.0]) - 2.0).abs() < 1e-9);
    }

    #[test]
    fn the_confidence_interval_of_a_median_has_the_ranks_of_the_sign_test() {
        for (count, low, high) in [(1, 1.0, 1.0), (6, 1.0, 6.0), (20, 6.0, 15.0), (100, 40.0, 61.0)] {
            let mut rounds = Rounds::new(1, 2);
            (1..=count).rev().for_each(|rank| rounds.push_row(0, [f64::from(rank), 1.0]));
            assert_eq!(rounds.ratio_interval(0, 0, 1), Spread { low, middle: (low + high) / 2.0, high });
        }
    }

    #[test]
    fn numbers_as_they_are_read() {
        assert_eq!([0.123, 9.999, 12.34, 99.96, 1234.5].map(digits), ["0.12", "10.0", "12.3", "100", "1234"]);
        assert_eq!(thousands(12_345.0), "12.3 k");
    }
}
