//! Chooses the faults and commands of each episode.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_testkit::random::Random;
use tokio::time::{Instant, sleep};

use super::driver::Driver;
use super::{Deployment, OperatorCommand, SHARDS};
use crate::workload::{self, Start};

const LONGEST_ROUND_TRIP: Duration = Duration::from_millis(30);
/// After this time, the cluster knows that a server is down, and has acted on a command.
const REACTION: Duration = Duration::from_secs(4);
/// The time between two operations of the client whose writes must survive.
const PACE: Duration = Duration::from_millis(200);
const FINAL_READS: Duration = Duration::from_secs(60);

/// When a test ends.
#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// After this many episodes.
    Episodes(u64),
    /// With the first episode that ends after this time.
    Time(Duration),
}

/// What a test has done.
#[derive(Clone, Copy, Default, Debug)]
pub struct Summary {
    pub(super) episodes: u64,
    pub(super) commands: u64,
    pub(super) accepted: u64,
    pub(super) health_tests: u64,
    pub(super) operations: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { episodes, commands, accepted, health_tests, operations } = self;
        write!(f, "{episodes} episodes, {accepted} of {commands} commands accepted, ")?;
        write!(f, "{health_tests} kills in a healthy cluster, {operations} client operations")
    }
}

/// Runs the test.
///
/// # Errors
/// A [`Violation`](super::Violation), or an error of the deployment.
pub async fn run(deployment: &mut impl Deployment, mut random: Random, length: Length) -> Result<Summary> {
    let origin = Instant::now();
    let kind = workload::ALL.iter().find(|kind| kind.name == "set").context("the workload exists")?;
    let clients = vec![deployment.client(), deployment.client()];
    let load = kind.start(Start { first_key: 0, clients, pace: PACE, origin, random: random.fork() });
    let mut driver = Driver::new(deployment, random)?;
    driver.repair(true).await?;
    while match length {
        Length::Episodes(episodes) => driver.summary.episodes < episodes,
        Length::Time(time) => origin.elapsed() < time,
    } {
        driver.episode().await?;
    }
    let ended = load.finish(driver.deployment.client(), FINAL_READS).await?;
    match ended.complaint() {
        Some(complaint) => Err(driver.violation("no acknowledged write is lost", &complaint)),
        None => Ok(Summary { operations: ended.operations().len(), ..driver.summary }),
    }
}

impl<D: Deployment> Driver<'_, D> {
    async fn episode(&mut self) -> Result<()> {
        self.summary.episodes += 1;
        let round_trip = self.random.between(Duration::ZERO, LONGEST_ROUND_TRIP);
        self.deployment
            .log(&format!("episode {}, at a round trip of {round_trip:.0?}", self.summary.episodes));
        self.deployment.set_round_trip(round_trip)?;
        match self.random.below(6) {
            0 => self.newcomer_dies().await?,
            1 | 2 => self.fault_during_command().await?,
            _ => self.commands_during_faults().await?,
        }
        self.deployment.check_backup().await?;
        self.watch(REACTION).await?;
        self.answers().await;
        self.expect_service("an accepted command never stops a serving group").await?;
        let is_health_tested = self.test_health().await?;
        if self.is_count_changed {
            self.wanted = if self.random.chance(30) { 5 } else { 3 };
        }
        self.repair(is_health_tested).await?;
        self.expect_even_placement().await
    }

    /// As many servers fail as the groups tolerate. Then any command may come.
    async fn commands_during_faults(&mut self) -> Result<()> {
        for _ in 0..(self.wanted - 1) / 2 {
            self.fail_a_member(true).await?;
        }
        self.slow_a_member()?;
        for _ in 0..=self.random.below(3) {
            let pause = self.random.between(Duration::ZERO, REACTION);
            self.watch(pause).await?;
            let command = self.any_command(true).await?;
            self.submit(command)?;
        }
        Ok(())
    }

    /// A server fails in the middle of a command that keeps three or more replicas.
    async fn fault_during_command(&mut self) -> Result<()> {
        let command = self.any_command(false).await?;
        self.submit(command)?;
        sleep(self.random.between(Duration::ZERO, Duration::from_millis(800))).await;
        // A server that has just left would be right to found a cluster.
        self.fail_a_member(false).await?;
        self.slow_a_member()?;
        self.watch(REACTION).await?;
        let command = self.any_command(false).await?;
        self.submit(command)
    }

    /// A server dies while replicas move to it, and is removed.
    async fn newcomer_dies(&mut self) -> Result<()> {
        let Some(machine) = self.spare().await? else { return self.commands_during_faults().await };
        self.submit(OperatorCommand::Join { machine })?;
        sleep(self.random.between(Duration::from_millis(50), Duration::from_millis(800))).await;
        self.kill(machine)?;
        self.watch(REACTION).await?;
        let before = self.status.clone();
        let Some(newcomer) = before.members.get(&machine) else { return Ok(()) };
        self.submit(OperatorCommand::Remove { id: newcomer.id })?;
        self.watch(REACTION).await?;
        for (shard, replicas) in &self.status.shards {
            let old = |at| before.shards.get(shard)?.get(at);
            if let Some((at, _)) = replicas.iter().find(|(at, id)| old(*at).is_some_and(|old| old != *id)) {
                let evidence =
                    format!("machine {at} deleted its replica of shard {shard}, and copied it again");
                return Err(self.violation("a command never deletes a replica that is needed", &evidence));
            }
        }
        Ok(())
    }

    async fn fail_a_member(&mut self, may_found: bool) -> Result<()> {
        let victim = self.running_member()?;
        if self.random.chance(30) { self.restart_empty(victim, may_found).await } else { self.kill(victim) }
    }

    fn slow_a_member(&mut self) -> Result<()> {
        if self.random.chance(30) {
            let slow = self.running_member()?;
            self.deployment.log(&format!("machine {slow} is slow"));
            self.slow = Some(slow);
        }
        Ok(())
    }

    /// A command that makes sense now. Only with `may_shrink` can it leave fewer than three replicas.
    async fn any_command(&mut self, may_shrink: bool) -> Result<OperatorCommand> {
        loop {
            let shards: Vec<u16> = self.status.shards.keys().copied().collect();
            let command = match self.random.below(9) {
                0 => self.spare().await?.map(|machine| OperatorCommand::Join { machine }),
                1 | 2 => {
                    let machine = self.running_member()?;
                    let fewer_replicas = may_shrink && self.random.chance(50);
                    self.is_count_changed |= fewer_replicas;
                    Some(OperatorCommand::Leave { id: self.status.members[&machine].id, fewer_replicas })
                }
                3 | 4 => {
                    let dead = self.status.members.iter().filter(|(at, _)| !self.running.contains(at));
                    let dead: Vec<u64> = dead.map(|(_, member)| member.id).collect();
                    self.pick(&dead).map(|id| OperatorCommand::Remove { id })
                }
                5 | 6 => {
                    self.is_count_changed = true;
                    let counts: &[u16] = if may_shrink { &[1, 2, 3, 3, 4, 5] } else { &[3, 4, 5] };
                    self.pick(counts).map(|count| OperatorCommand::Replicas { count })
                }
                7 => (shards.len() < SHARDS.into()).then_some(OperatorCommand::AddShard),
                _ => self
                    .pick(&shards)
                    .filter(|_| shards.len() > 1)
                    .map(|shard| OperatorCommand::RemoveShard { shard }),
            };
            if let Some(command) = command {
                return Ok(command);
            }
        }
    }
}
