//! Scrapes real servers, and replays the scrapes through the shipped alert rules with promtool.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvorum_testkit::Cluster;
use kvorum_testkit::client::http;
use serde_json::{Value, json};

/// A server that takes longer counts as down.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long each scrape lasts in the replay: longer than any alert on `kvorum_problems` waits.
const HOLD_MINUTES: usize = 20;

pub(super) fn repository_file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// One value for each server and series.
pub(super) struct Scrape(BTreeMap<(u16, String), f64>);

impl Scrape {
    pub(super) async fn of(cluster: &Cluster) -> Scrape {
        let mut samples = BTreeMap::new();
        for server in BTreeSet::from_iter(cluster.numbers().chain(cluster.running())) {
            let address = cluster.http_addr(server);
            let text = match tokio::time::timeout(SCRAPE_TIMEOUT, http::get(&address, "/metrics")).await {
                Ok(Ok(response)) if response.status == 200 => response.body + "up 1",
                _ => "up 0".to_owned(),
            };
            for line in text.lines().filter(|line| !line.starts_with('#')) {
                let (series, value) = line.rsplit_once(' ').expect("a sample has a value");
                samples.insert((server, series.to_owned()), value.parse().expect("a value is a number"));
            }
        }
        Scrape(samples)
    }

    fn positive(&self, prefix: &str) -> Vec<(u16, &str)> {
        let found = self.0.iter().filter(|((_, series), value)| series.starts_with(prefix) && **value > 0.0);
        found.map(|((server, series), _)| (*server, series.as_str())).collect()
    }

    /// The server of each positive series with this prefix.
    pub(super) fn reporters(&self, prefix: &str) -> Vec<u16> {
        self.positive(prefix).into_iter().map(|(server, _)| server).collect()
    }

    /// All problems except advice.
    pub(super) fn serious_problems(&self) -> Vec<(u16, &str)> {
        self.positive("kvorum_problems")
            .into_iter()
            .filter(|(_, series)| !series.contains("advice"))
            .collect()
    }

    /// Whether every group has its leader and its replicas, and no slots are migrating.
    pub(super) fn is_steady(&self) -> bool {
        let distinct = |name| BTreeSet::from_iter(self.positive(name).into_iter().map(|it| it.1)).len();
        distinct("kvorum_shard_serves") >= distinct("kvorum_shard_slots")
            && distinct("kvorum_raft_role{shard=\"meta\",role=\"leader\"") == 1
            && distinct("kvorum_replicas_missing") + distinct("kvorum_slot_migrations") == 0
    }

    /// Pretends that there is a problem of every kind at this level, and no other. Returns the kinds.
    pub(super) fn raise_all_problems(&mut self, level: &str) -> Vec<String> {
        let mut kinds = Vec::new();
        for ((_, series), value) in &mut self.0 {
            if let ["kvorum_problems{kind=", kind, _, own_level, _] = Vec::from_iter(series.split('"'))[..] {
                *value = f64::from(own_level == level);
                kinds.extend((own_level == level).then(|| kind.to_owned()));
            }
        }
        kinds
    }
}

/// A sequence of scrapes, and the query results that are expected at the end of each.
#[derive(Default)]
pub(super) struct Replay {
    scrapes: Vec<Scrape>,
    expectations: Vec<Value>,
}

impl Replay {
    pub(super) fn push(&mut self, scrape: Scrape) {
        self.scrapes.push(scrape);
    }

    /// Expects one sample without labels, or none.
    pub(super) fn expect(&mut self, query: &str, value: Option<u64>) {
        let samples = Vec::from_iter(value.map(|value| json!({"labels": "{}", "value": value})));
        let time = format!("{}m", self.scrapes.len() * HOLD_MINUTES - 1);
        self.expectations.push(json!({"expr": query, "eval_time": time, "exp_samples": samples}));
    }

    pub(super) fn expect_alert(&mut self, matchers: &str) {
        self.expect(&format!("max(ALERTS{{alertstate='firing', {matchers}}})"), Some(1));
    }

    pub(super) fn check(&self) -> Result<()> {
        let rules = repository_file("deploy/prometheus/alerts.yml");
        let queries = std::fs::read_to_string(&rules)? + &json!(self.expectations).to_string();
        let mut input = Vec::new();
        for key @ (server, series) in BTreeSet::from_iter(self.scrapes.iter().flat_map(|it| it.0.keys())) {
            let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
            if !queries.contains(name) {
                continue;
            }
            let values = self.scrapes.iter().map(|scrape| match scrape.0.get(key) {
                Some(value) => format!("{value}+0x{}", HOLD_MINUTES - 1),
                None => format!("stale _x{}", HOLD_MINUTES - 1),
            });
            let series = format!("{name}{{job='kvorum',instance='{server}',{labels}");
            input.push(json!({"series": series, "values": Vec::from_iter(values).join(" ")}));
        }
        let test = json!({"interval": "1m", "input_series": input, "promql_expr_test": self.expectations});
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, json!({"rule_files": [rules], "tests": [test]}).to_string())?;
        let output = Command::new("promtool").args(["test", "rules"]).arg(file.path()).output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        );
        Ok(())
    }
}
