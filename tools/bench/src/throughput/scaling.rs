//! `bench connections` and `bench shards`: SET and GET for growing numbers of connections or shards, on three servers in `quorum-memory`, compared
//! with one redis-server without persistence and an asynchronous Redis Cluster of three masters and three replicas.

use anyhow::Result;
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Shape};

use crate::harness::figures::{Rounds, thousands};
use crate::harness::plot::Lines;
use crate::harness::report::{Report, Table};
use crate::harness::workload::{KEYS, Load, Subject, VALUES, closed, disk};
use crate::harness::{Run, check_seconds};

const COMMANDS: [&str; 2] = ["SET", "GET"];
const CONNECTIONS_TRIED: [usize; 7] = [1, 3, 10, 30, 100, 300, 1000];
const SHARDS_TRIED: [u16; 4] = [1, 4, 16, 64];
/// Connections while the number of shards grows: one for each of the most.
const SHARDS_CONNECTIONS: usize = 64;

/// Arguments of `cargo xtask bench connections` and `cargo xtask bench shards`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    #[command(flatten)]
    run: Run,
}

/// One value of the x axis, with the systems measured there and the number of connections.
type Place<'a> = (f64, Vec<&'a Subject>, usize);

/// Measures for several numbers of connections.
pub(crate) async fn connections(args: &Args) -> Result<()> {
    let (program, conditions) = args.begin()?;
    let redis = Redis::start(&[])?;
    let redis_cluster = Redis::cluster_of(3, 1, &[])?;
    let kvorum = Cluster::start_program(&program, shape(3)).await?;
    let subjects = [
        Subject::redis("Redis", &redis)?,
        Subject::redis_cluster("Redis Cluster 3 + 3", &redis_cluster)?,
        Subject::ours("Kvorum, 3 shards", &kvorum)?,
    ];
    let places: Vec<Place<'_>> = CONNECTIONS_TRIED
        .map(|connections| (connections as f64, subjects.iter().collect(), connections))
        .to_vec();
    let names = subjects.each_ref().map(|subject| subject.name.clone());
    args.measure("connections", &names, &places, conditions).await
}

/// Measures for several numbers of shards.
pub(crate) async fn shards(args: &Args) -> Result<()> {
    let (program, conditions) = args.begin()?;
    let redis = Redis::start(&[])?;
    let redis_cluster = Redis::cluster_of(3, 1, &[])?;
    let others =
        [Subject::redis("Redis", &redis)?, Subject::redis_cluster("Redis Cluster 3 + 3", &redis_cluster)?];
    let (mut clusters, mut ours) = (Vec::new(), Vec::new());
    for shards in SHARDS_TRIED {
        let cluster = Cluster::start_program(&program, shape(shards)).await?;
        ours.push(Subject::ours(&format!("Kvorum, {shards} shards"), &cluster)?);
        clusters.push(cluster);
    }
    let places: Vec<Place<'_>> = SHARDS_TRIED
        .iter()
        .zip(&ours)
        .map(|(shards, ours)| (f64::from(*shards), others.iter().chain([ours]).collect(), SHARDS_CONNECTIONS))
        .collect();
    let names = [others[0].name.clone(), others[1].name.clone(), "Kvorum".to_owned()];
    args.measure("shards", &names, &places, conditions).await
}

fn shape(shards: u16) -> Shape {
    Shape { shards, durability: "quorum-memory", ..Shape::default() }
}

impl Args {
    fn begin(&self) -> Result<(std::path::PathBuf, crate::harness::report::Conditions)> {
        self.run.check()?;
        check_seconds(self.seconds)?;
        let (program, mut conditions) = self.run.begin()?;
        conditions.measure_disk(&disk()?)?;
        Ok((program, conditions))
    }

    /// Measures every system at every value, round by round, and prints the result.
    async fn measure(
        &self,
        axis: &str,
        columns: &[String],
        places: &[Place<'_>],
        conditions: crate::harness::report::Conditions,
    ) -> Result<()> {
        let values = VALUES[0];
        for (place, (_, subjects, _)) in places.iter().enumerate() {
            for subject in subjects {
                // Systems that are measured at several values are loaded only once.
                if !places[..place]
                    .iter()
                    .any(|(_, before, _)| before.iter().any(|one| std::ptr::eq(*one, *subject)))
                {
                    subject.load(values, KEYS).await?;
                }
            }
        }
        let rows: Vec<(&str, &Place<'_>)> = COMMANDS
            .into_iter()
            .flat_map(|command| places.iter().map(move |place| (command, place)))
            .collect();
        let mut rates = Rounds::new(rows.len(), columns.len());
        for round in 1..=self.run.rounds {
            for (row, (command, (at, subjects, connections))) in rows.iter().enumerate() {
                let template = match *command {
                    "SET" => Template::set(values.prefix, values.bytes),
                    _ => Template::get(values.prefix),
                };
                for (column, subject) in subjects.iter().enumerate() {
                    let load = Load { connections: *connections, ..Load::new(1, closed(self.seconds)) };
                    let rate = subject.measure(&template, values.prefix, load).await?.load.rate();
                    eprintln!("round {round}: {command}, {at} {axis}, {}: {rate:.0}/s", subject.name);
                    rates.push(row, column, rate);
                }
            }
        }
        let mut table = Table::new([String::new()].iter().chain(columns));
        let mut series: Vec<(String, Vec<(f64, f64)>)> = Vec::new();
        for command in COMMANDS {
            series.extend(columns.iter().map(|column| (format!("{command}, {column}"), Vec::new())));
        }
        for (row, (command, (at, ..))) in rows.iter().enumerate() {
            let spreads = rates.spreads(row);
            let cells = spreads.iter().map(|rate| rate.shown(thousands));
            table.row([format!("{command}, {at} {axis}")].into_iter().chain(cells));
            for (column, rate) in spreads.iter().enumerate() {
                let line = row / places.len() * columns.len() + column;
                series[line].1.push((*at, rate.middle / 1e3));
            }
        }
        let plot = Lines {
            title: format!("SET and GET, one at a time for each connection, over the number of {axis}"),
            x_axis: axis,
            y_axis: "thousand requests a second",
            series,
        };
        Report {
            name: axis,
            run: &self.run,
            conditions,
            legend: format!(
                "Requests a second, median of {} interleaved rounds of {} s (lowest–highest); {KEYS} keys with values of \
                 {}; Kvorum with three servers and `quorum-memory`; one thread of the generator",
                self.run.rounds, self.seconds, values.name
            ),
            table,
            notes: Vec::new(),
            plot: plot.draw()?,
        }
        .publish()
    }
}
