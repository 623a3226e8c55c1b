//! A result with the conditions of its measurement.

use std::fmt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary::{target_dir, workspace};

use crate::harness::Run;
use crate::harness::figures::Spread;

/// The conditions of a measurement.
#[derive(Clone, Debug)]
pub(crate) struct Conditions {
    commit: String,
    redis: String,
    machine: String,
    syncs: Vec<f64>,
}

impl Conditions {
    /// The conditions that are known before the measurement.
    pub(crate) fn now() -> Result<Conditions> {
        let mut git = Command::new("git");
        git.args(["describe", "--always", "--dirty"]).current_dir(workspace());
        let commit = succeed(&mut git).unwrap_or_else(|_| "unknown".to_owned()).trim().to_owned();
        let redis = succeed(Command::new("redis-server").arg("--version"))?;
        let redis = redis.split(' ').find_map(|word| word.strip_prefix("v=")).unwrap_or("?").to_owned();
        let cpus = std::thread::available_parallelism()?;
        let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        let machine = format!("{cpus} CPUs ({})", model.map_or("unknown", |model| model.1));
        Ok(Conditions { commit, redis, machine, syncs: Vec::new() })
    }

    /// Measures the disk: the median time of a 4 KiB write with `fdatasync`, over blocks that exist.
    pub(crate) fn measure_disk(&mut self, dir: &Path) -> Result<()> {
        let file = tempfile::tempfile_in(dir)?;
        file.write_all_at(&[1; 256 * 1024], 0)?;
        file.sync_all()?;
        let mut micros = Vec::new();
        for n in 0..200u64 {
            let began = Instant::now();
            file.write_all_at(&[2; 4096], n % 64 * 4096)?;
            file.sync_data()?;
            micros.push(began.elapsed().as_secs_f64() * 1e6);
        }
        self.syncs.push(Spread::of(&micros).middle);
        Ok(())
    }

    fn text(&self, run: &Run) -> String {
        let mut text =
            format!("{}; redis-server {}; {}", run.program.at_commit(&self.commit), self.redis, self.machine);
        if !self.syncs.is_empty() {
            let Spread { low, middle, high } = Spread::of(&self.syncs);
            text.push_str(&format!(
                "; 4 KiB write + fdatasync on this disk: {middle:.0} µs ({low:.0}–{high:.0})"
            ));
        }
        text
    }
}

/// A table in Markdown.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Table {
    text: String,
}

impl Table {
    pub(crate) fn new<C: AsRef<str>>(columns: impl IntoIterator<Item = C>) -> Table {
        let columns: Vec<C> = columns.into_iter().collect();
        let mut table = Table { text: String::new() };
        table.row(&columns);
        table.text.push_str(&format!("|{}\n", "---|".repeat(columns.len())));
        table
    }

    pub(crate) fn row<C: AsRef<str>>(&mut self, cells: impl IntoIterator<Item = C>) {
        self.text.push('|');
        for cell in cells {
            match cell.as_ref() {
                "" => self.text.push_str(" |"),
                cell => self.text.push_str(&format!(" {cell} |")),
            }
        }
        self.text.push('\n');
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A result.
pub(crate) struct Report<'a> {
    /// `cluster`, `latency` …
    pub(crate) name: &'a str,
    pub(crate) run: &'a Run,
    pub(crate) conditions: Conditions,
    /// The quantities in the table, with their units.
    pub(crate) legend: String,
    pub(crate) table: Table,
    /// Further notes, one paragraph each.
    pub(crate) notes: Vec<String>,
    /// The plot, as SVG.
    pub(crate) plot: String,
}

impl Report<'_> {
    /// Prints the result and writes the plot.
    pub(crate) fn publish(&self) -> Result<()> {
        println!("\n{}", self.body());
        let plots = target_dir().join("plots");
        std::fs::create_dir_all(&plots).with_context(|| format!("{}", plots.display()))?;
        let plot = plots.join(format!("{}.svg", self.name));
        std::fs::write(&plot, &self.plot).with_context(|| format!("{}", plot.display()))?;
        println!("plot: {}", plot.display());
        Ok(())
    }

    fn body(&self) -> String {
        let mut body = format!("{}\n\n{}\n\n{}", self.conditions.text(self.run), self.legend, self.table);
        for note in &self.notes {
            body.push_str(&format!("\n{note}\n"));
        }
        body
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_markdown() {
        let mut table = Table::new(["", "Redis"]);
        table.row(["SET P1", "1.0 k"]);
        assert_eq!(table.text, "| | Redis |\n|---|---|\n| SET P1 | 1.0 k |\n");
    }
}
