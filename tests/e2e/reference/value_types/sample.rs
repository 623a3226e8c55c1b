//! A key of one type and size, and the replies that it must give wherever it is copied.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::{Connection, Value};

use super::table::{ValueType, commands};

/// The expiration time of every sample, in the year 2100.
pub(super) const EXPIRES_AT_MS: i64 = 4_102_444_800_123;

/// Whether a sample has had its type's `write`.
#[derive(Clone, Copy, Debug)]
pub(super) enum State {
    Created,
    Changed,
}

pub(super) struct Sample {
    pub(super) kind: &'static ValueType,
    pub(super) key: String,
    pub(super) is_large: bool,
    /// The reply to the type's `read` in each [`State`].
    replies: Vec<Value>,
}

impl Sample {
    /// Records the replies that plain commands give. All keys are in one slot of shard 0.
    pub(super) async fn record(
        client: &mut Connection,
        kind: &'static ValueType,
        is_large: bool,
    ) -> Result<Sample> {
        let key = format!("{{b}}{}:{}", kind.category, if is_large { "large" } else { "small" });
        let mut sample = Sample { kind, key, is_large, replies: Vec::new() };
        sample.create(client).await?;
        let created = sample.run(client, kind.read).await?;
        sample.run(client, kind.write).await?;
        let changed = sample.run(client, kind.read).await?;
        ensure!(created != changed, "{} does not show the write to {}", kind.read, sample.key);
        sample.run(client, "DEL @").await?;
        sample.replies = vec![created, changed];
        Ok(sample)
    }

    /// Runs a command line on this key. Returns the last reply, or the first error.
    pub(super) async fn run(&self, client: &mut Connection, line: &str) -> Result<Value> {
        let mut replies = client.pipeline(&commands(line, &self.key)).await?;
        for reply in &replies {
            ensure!(reply.error().is_none(), "{line} on {}: {reply}", self.key);
        }
        replies.pop().context("an empty command line")
    }

    pub(super) async fn integer(&self, client: &mut Connection, line: &str) -> Result<i64> {
        self.run(client, line).await?.integer().with_context(|| format!("{line} returned no integer"))
    }

    pub(super) async fn expect_error(&self, client: &mut Connection, line: &str, text: &str) -> Result<()> {
        let error = self.run(client, line).await.err().with_context(|| format!("{line} succeeded"))?;
        ensure!(error.to_string().contains(text), "expected {text}: {error}");
        Ok(())
    }

    pub(super) async fn create(&self, client: &mut Connection) -> Result<()> {
        let line = if self.is_large { self.kind.large } else { self.kind.small };
        self.run(client, &format!("DEL @; {line}")).await?;
        self.run(client, &format!("PEXPIREAT @ {EXPIRES_AT_MS}")).await.map(drop)
    }

    pub(super) fn reply(&self, state: State) -> &Value {
        &self.replies[state as usize]
    }

    /// Checks the type, the TTL and the content.
    pub(super) async fn verify(&self, client: &mut Connection, state: State) -> Result<()> {
        let key = &self.key;
        let name = self.run(client, "TYPE @").await?;
        ensure!(name.text().as_deref() == Some(self.kind.name), "{key} has the type {name}");
        ensure!(self.integer(client, "PEXPIRETIME @").await? == EXPIRES_AT_MS, "{key} lost its TTL");
        let reply = self.run(client, self.kind.read).await?;
        ensure!(
            reply == *self.reply(state),
            "{key} is not in the state {state:?}: {:.300}",
            reply.to_string()
        );
        Ok(())
    }

    /// Checks that the key is as it was created, and that a write has the usual effect.
    pub(super) async fn verify_and_change(&self, client: &mut Connection) -> Result<()> {
        self.verify(client, State::Created).await?;
        self.run(client, self.kind.write).await?;
        self.verify(client, State::Changed).await
    }
}
