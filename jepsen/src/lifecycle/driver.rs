//! The steps that episodes are made of: faults, commands, checks, and the repair after the faults.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_testkit::random::Random;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::probes::Probes;
use super::{ClusterStatus, Deployment, MACHINES, OperatorCommand, Summary, Violation};

const POLL: Duration = Duration::from_millis(100);
/// A slow server is suspended for this long between two polls.
const STUTTER: Duration = Duration::from_millis(150);
/// A command may wait for servers that are down, so the test does not wait longer for its answer.
const ANSWER: Duration = Duration::from_secs(5);
/// The time in which redundancy must return.
const REPAIR: Duration = Duration::from_secs(120);
/// How long an even placement is watched for further changes.
const STEADY: Duration = Duration::from_secs(1);

pub(super) struct Driver<'a, D> {
    pub(super) deployment: &'a mut D,
    pub(super) random: Random,
    /// The newest status that a server has given.
    pub(super) status: ClusterStatus,
    /// The replica count that the cluster has between episodes.
    pub(super) wanted: u16,
    /// Whether a command of this episode may have changed the replica count.
    pub(super) is_count_changed: bool,
    pub(super) running: BTreeSet<u16>,
    pub(super) slow: Option<u16>,
    pub(super) summary: Summary,
    /// Machines that were started to join, and have not been seen as members yet.
    joining: BTreeSet<u16>,
    pending: Vec<(OperatorCommand, JoinHandle<Result<(), String>>)>,
    probes: Probes,
}

impl<'a, D: Deployment> Driver<'a, D> {
    pub(super) fn new(deployment: &'a mut D, random: Random) -> Result<Self> {
        let status = deployment.status(1).context("the first server gives no status")?;
        Ok(Driver {
            random,
            wanted: status.members.len() as u16,
            is_count_changed: false,
            running: status.members.keys().copied().collect(),
            slow: None,
            summary: Summary::default(),
            joining: BTreeSet::new(),
            pending: Vec::new(),
            probes: Probes::new(deployment.client()),
            status,
            deployment,
        })
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        choices.get(self.random.below(choices.len().max(1) as u64) as usize).copied()
    }

    pub(super) fn running_member(&mut self) -> Result<u16> {
        let members: Vec<u16> =
            self.status.members.keys().copied().filter(|at| self.running.contains(at)).collect();
        self.pick(&members).context("no member runs")
    }

    pub(super) fn violation(&self, invariant: &'static str, evidence: &str) -> anyhow::Error {
        let evidence = format!("{evidence}; machines {:?} run; {:?}", self.running, self.status);
        Violation { invariant, evidence }.into()
    }

    pub(super) fn kill(&mut self, machine: u16) -> Result<()> {
        if self.running.remove(&machine) {
            self.deployment.log(&format!("machine {machine} is killed"));
            self.deployment.kill(machine)?;
        }
        Ok(())
    }

    async fn start(&mut self, machine: u16, may_found: bool) -> Result<()> {
        if self.running.insert(machine) {
            self.deployment.log(&format!("machine {machine} starts"));
            self.deployment.start(machine, may_found).await?;
        }
        Ok(())
    }

    pub(super) async fn restart_empty(&mut self, machine: u16, may_found: bool) -> Result<()> {
        self.kill(machine)?;
        self.deployment.log(&format!("machine {machine} gets an empty disk"));
        self.deployment.wipe(machine)?;
        self.start(machine, may_found).await
    }

    /// Starts an empty server on a machine outside the cluster, if there is one.
    pub(super) async fn spare(&mut self) -> Result<Option<u16>> {
        let spare = (1..=MACHINES).find(|machine| !self.status.members.contains_key(machine));
        match spare {
            Some(machine) if self.joining.insert(machine) => self.restart_empty(machine, false).await?,
            // An earlier join may still take effect.
            Some(machine) => self.start(machine, false).await?,
            None => {}
        }
        Ok(spare)
    }

    pub(super) fn submit(&mut self, command: OperatorCommand) -> Result<()> {
        let machine = self.running_member()?;
        self.deployment.log(&format!("{command:?} goes to machine {machine}"));
        self.pending.push((command, self.deployment.submit(machine, command)));
        Ok(())
    }

    /// Collects the answers to the commands so far. Returns whether all of them were accepted.
    pub(super) async fn answers(&mut self) -> bool {
        let mut are_accepted = true;
        for (command, mut task) in std::mem::take(&mut self.pending) {
            let answer = timeout(ANSWER, &mut task).await.ok().and_then(Result::ok);
            task.abort();
            let answer = answer.unwrap_or_else(|| Err("no answer".to_owned()));
            self.deployment
                .log(&format!("{command:?}: {}", answer.as_ref().err().map_or("accepted", |why| why.trim())));
            self.summary.commands += 1;
            self.summary.accepted += u64::from(answer.is_ok());
            are_accepted &= answer.is_ok();
        }
        are_accepted
    }

    /// Asks a member for the status. Returns whether it gave one that is not outdated.
    fn refresh(&mut self) -> Result<bool> {
        let machine = self.running_member()?;
        let Some(status) = self.deployment.status(machine) else { return Ok(false) };
        if status.cluster_id != self.status.cluster_id {
            let evidence = format!("machine {machine} serves cluster {}", status.cluster_id);
            return Err(self.violation("only one cluster acknowledges writes", &evidence));
        }
        if status.version < self.status.version {
            return Ok(false);
        }
        self.joining.retain(|machine| !status.members.contains_key(machine));
        self.status = status;
        Ok(true)
    }

    /// Lets time pass, and follows the status.
    pub(super) async fn watch(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if let Some(slow) = self.slow.filter(|slow| self.running.contains(slow)) {
                self.deployment.set_paused(slow, true)?;
                sleep(STUTTER).await;
                self.deployment.set_paused(slow, false)?;
            }
            sleep(POLL.min(time)).await;
            self.refresh()?;
        }
        Ok(())
    }

    pub(super) async fn expect_service(&mut self, invariant: &'static str) -> Result<()> {
        match self.probes.find_outage().await {
            Some(outage) => Err(self.violation(invariant, &outage)),
            None => Ok(()),
        }
    }

    /// If the status is healthy now, kills any member and expects no outage. Returns whether it did.
    pub(super) async fn test_health(&mut self) -> Result<bool> {
        if self.is_count_changed || !self.refresh()? || !self.status.is_healthy {
            return Ok(false);
        }
        self.deployment.log("the status is healthy");
        let victim = self.running_member()?;
        self.kill(victim)?;
        self.expect_service("a healthy cluster survives the loss of any server").await?;
        self.summary.health_tests += 1;
        self.start(victim, false).await?;
        Ok(true)
    }

    /// Ends the faults, replaces the servers that are gone, and waits until every shard has its replicas.
    pub(super) async fn repair(&mut self, mut is_health_tested: bool) -> Result<()> {
        self.slow = None;
        let deadline = Instant::now() + REPAIR;
        while Instant::now() < deadline {
            for machine in self.status.members.clone().into_keys() {
                self.start(machine, false).await?;
            }
            sleep(POLL).await;
            if !self.refresh()? {
                continue;
            }
            let staying = self.status.members.values().filter(|member| !member.is_leaving).count();
            if staying < self.wanted.into() {
                if let Some(machine) = self.spare().await? {
                    self.submit(OperatorCommand::Join { machine })?;
                    self.answers().await;
                }
            } else if self.is_count_changed {
                self.submit(OperatorCommand::Replicas { count: self.wanted })?;
                self.is_count_changed = !self.answers().await;
                // Each server reports its own view, so all of them get time to learn the new count.
                self.watch(Duration::from_secs(1)).await?;
            } else if !is_health_tested {
                is_health_tested = self.test_health().await?;
            } else if self.is_repaired() {
                return Ok(());
            }
        }
        Err(self.violation(
            "redundancy returns when the faults end",
            &format!("{} replicas are wanted", self.wanted),
        ))
    }

    pub(super) async fn expect_even_placement(&mut self) -> Result<()> {
        let deadline = Instant::now() + REPAIR;
        while !self.is_repaired() || !self.is_even() {
            if Instant::now() > deadline {
                return Err(
                    self.violation("placement becomes even", "two servers differ by two replicas or leaders")
                );
            }
            self.watch(POLL).await?;
        }
        let even = self.status.clone();
        self.watch(STEADY).await?;
        // A command without an answer may still add or remove a server or a shard.
        let has_same_goal =
            even.members == self.status.members && even.shards.keys().eq(self.status.shards.keys());
        if has_same_goal && (even.shards != self.status.shards || even.preferred != self.status.preferred) {
            return Err(self.violation("an even placement stops changing", &format!("it was {even:?}")));
        }
        Ok(())
    }

    fn is_even(&self) -> bool {
        let replicas =
            Vec::from_iter(self.status.shards.values().flat_map(|replicas| replicas.keys().copied()));
        [&replicas, &self.status.preferred].into_iter().all(|hosts| {
            let counts = self
                .status
                .members
                .keys()
                .map(|machine| hosts.iter().filter(|host| *host == machine).count());
            counts.clone().max() <= counts.min().map(|fewest| fewest + 1)
        })
    }

    fn is_repaired(&self) -> bool {
        let is_complete =
            self.status.shards.values().all(|replicas| replicas.len() == usize::from(self.wanted));
        is_complete && self.status.is_healthy && self.status.is_settled
    }
}
