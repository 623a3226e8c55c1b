//! `bench scale`: how the cost of whole-dataset operations grows with the number of keys, beside Valkey.

mod meter;
mod operations;

use std::collections::BTreeMap;

use anyhow::Result;

use crate::harness::program::Program;
use crate::harness::report::Table;
use meter::Cost;

/// Arguments of `cargo xtask bench scale`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Millions of keys in the small run; the large one has ten times as many, and needs 4 GB of memory for each of these millions
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=100))]
    millions: u32,
    #[command(flatten)]
    program: Program,
}

/// The rows of the table, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Operation {
    Load,
    Keys,
    Scan,
    Snapshot,
    Restart,
    Rejoin,
    Backup,
    Restore,
    AddShard,
}

impl Operation {
    fn name(self) -> &'static str {
        match self {
            Operation::Load => "Load by SET",
            Operation::Keys => "`KEYS AY-*`",
            Operation::Scan => "Full SCAN, COUNT 1000",
            Operation::Snapshot => "Snapshots of one server",
            Operation::Restart => "Kill and restart",
            Operation::Rejoin => "Wipe and rejoin",
            Operation::Backup => "Backup",
            Operation::Restore => "Restore of one server",
            Operation::AddShard => "`add-shard`",
        }
    }
}

/// The results of one system at one size.
#[derive(Default)]
struct Results {
    costs: BTreeMap<Operation, Cost>,
    /// Of a server after its restart, and its peak until then.
    resident_bytes: u64,
    peak_bytes: u64,
    /// Of the largest server after FLUSHALL.
    emptied_bytes: u64,
}

/// Runs the measurements and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = args.program.get()?;
    let few = args.millions;
    let many = 10 * few;
    let small = operations::on_kvorum(&program, few).await?;
    let large = operations::on_kvorum(&program, many).await?;
    let has_valkey = std::env::var_os("KVORUM_VALKEY").is_some();
    let valkey = if has_valkey { operations::on_valkey(many).await? } else { Results::default() };

    println!(
        "{}; one round; three servers with three shards, and one Valkey without persistence\n",
        args.program
    );
    let mut table = Table::new([
        "Operation".to_owned(),
        format!("CPU s, {few} million"),
        format!("CPU s, {many} million"),
        "Growth".to_owned(),
        "Time, s".to_owned(),
        "Slowest write, s".to_owned(),
        "Valkey: time, s".to_owned(),
    ]);
    for (operation, cost) in &large.costs {
        let before = small.costs[operation].cpu_s;
        table.row([
            operation.name().to_owned(),
            format!("{before:.2}"),
            format!("{:.2}", cost.cpu_s),
            format!("{:.1}", cost.cpu_s / before),
            format!("{:.2}", cost.wall_s),
            format!("{:.2}", cost.slowest_write_s),
            valkey.costs.get(operation).map_or_else(String::new, |cost| format!("{:.2}", cost.wall_s)),
        ]);
    }
    println!("{table}");
    for (name, millions, results) in
        [("Kvorum", few, &small), ("Kvorum", many, &large), ("Valkey", many, &valkey)]
    {
        if !results.costs.is_empty() {
            println!(
                "{name}, {millions} million keys: {} MiB resident after a restart that peaked at {} MiB, {} MiB after FLUSHALL",
                results.resident_bytes >> 20,
                results.peak_bytes >> 20,
                results.emptied_bytes >> 20
            );
        }
    }
    Ok(())
}
