//! Runs the steps of one row on a connection that holds its state, and on a second one at the same address.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Connection, Value};
use tokio::sync::watch;

use super::super::events::flatten;
use super::table::{Row, Step};

/// The pause between repetitions. It is shorter than a failover, so each row has a request in one.
const PACE: Duration = Duration::from_millis(30);

pub(super) struct Holder {
    row: &'static Row,
    name: String,
    client: Connection,
    other: Connection,
    /// The placeholders other than `$N`, and their values.
    values: [(&'static str, String); 5],
    repetition: u64,
    migrates: bool,
}

impl Holder {
    pub(super) async fn connect(
        row: &'static Row,
        addr: &str,
        name: &str,
        tag: &str,
        migrates: bool,
    ) -> Result<Holder> {
        let mut client = Connection::open(addr).await?;
        let mut other = Connection::open(addr).await?;
        let key = format!("{{{tag}}}{name}");
        let script = format!("return'{name}'");
        let sha = other.run(&format!("EVAL_RO return(redis.sha1hex(ARGV[1])) 1 {key} {script}")).await?;
        let id = client.run("CLIENT ID").await?;
        let values = [
            ("$NAME", name.to_owned()),
            ("$KEY", key),
            ("$ID", flatten(&id)),
            ("$SCRIPT", script),
            ("$SHA", flatten(&sha)),
        ];
        Ok(Holder { row, name: name.to_owned(), client, other, values, repetition: 0, migrates })
    }

    /// Runs one list of the row's steps.
    pub(super) async fn run(mut self, steps: fn(&Row) -> &[Step]) -> Result<Holder> {
        for step in steps(self.row) {
            // The futures of `wait::until` cannot be spawned.
            let waits = matches!(step, Step::OtherUntil(..) | Step::OtherUntilReceived(..));
            let deadline = Instant::now() + TIMEOUT;
            let mut outcome = self.take(step).await;
            while outcome.is_err() && waits && Instant::now() < deadline {
                tokio::time::sleep(PACE).await;
                outcome = self.take(step).await;
            }
            outcome.with_context(|| {
                format!("{} ({}, repetition {}): {step:?}", self.row.state, self.name, self.repetition)
            })?;
        }
        Ok(self)
    }

    /// Repeats the `during` steps. The last repetition begins after `is_done` is set.
    pub(super) async fn repeat_until(mut self, is_done: watch::Receiver<bool>) -> Result<Holder> {
        loop {
            let is_last = *is_done.borrow();
            self.repetition += 1;
            self = self.run(|row| row.during).await?;
            if is_last {
                return Ok(self);
            }
            tokio::time::sleep(PACE).await;
        }
    }

    async fn take(&mut self, step: &Step) -> Result<()> {
        match *step {
            Step::Send(command) => Ok(self.client.send(&words(&self.fill(command))).await?),
            Step::Hello3 => Ok(self.client.hello3().await.map(drop)?),
            Step::Call(command, reply) => {
                self.client.send(&words(&self.fill(command))).await?;
                self.receive(&[reply], |text| text.starts_with("invalidate ")).await
            }
            Step::Receive(messages) => self.receive(messages, |text| text.ends_with("invalidate _")).await,
            Step::IfMigrated(migrated, stayed) => {
                let reply = if self.migrates { migrated } else { stayed };
                self.receive(&[reply], |_| false).await
            }
            Step::Other(command, reply) | Step::OtherUntil(command, reply) => {
                self.ask_other(command, reply).await
            }
            Step::OtherUntilReceived(command, message) => {
                self.ask_other(command, "*").await?;
                while !matches(&self.fill(message), &self.next(PACE).await?) {}
                Ok(())
            }
        }
    }

    async fn ask_other(&mut self, command: &str, reply: &str) -> Result<()> {
        let command = self.fill(command);
        let value = self.other.run(&command).await?;
        let text = flatten(&value);
        ensure!(value.error().is_none() && matches(&self.fill(reply), &text), "got {text:?}");
        Ok(())
    }

    /// Receives one value for each pattern, in any order, and fails on any other that may not be skipped.
    async fn receive(&mut self, patterns: &[&str], may_skip: fn(&str) -> bool) -> Result<()> {
        let mut missing: Vec<String> = patterns.iter().map(|pattern| self.fill(pattern)).collect();
        while !missing.is_empty() {
            let text = self.next(TIMEOUT).await?;
            match missing.iter().position(|pattern| matches(pattern, &text)) {
                Some(index) => drop(missing.swap_remove(index)),
                None => ensure!(may_skip(&text), "got {text:?}"),
            }
        }
        Ok(())
    }

    async fn next(&mut self, limit: Duration) -> Result<String> {
        Ok(match self.client.receive_within(limit).await?.context("nothing arrived")? {
            Value::Error(text) => format!("-{text}"),
            value => flatten(&value),
        })
    }

    fn fill(&self, template: &str) -> String {
        let text =
            self.values.iter().fold(template.to_owned(), |text, (name, value)| text.replace(name, value));
        text.replace("$N", &self.repetition.to_string())
    }
}

/// Whether the text is one of the pattern's alternatives, in which `*` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    pattern.split(" | ").any(|pattern| match pattern.split_once('*') {
        None => text == pattern,
        Some((prefix, rest)) => text.strip_prefix(prefix).is_some_and(|text| {
            (0..=text.len()).filter_map(|start| text.get(start..)).any(|text| matches(rest, text))
        }),
    })
}
