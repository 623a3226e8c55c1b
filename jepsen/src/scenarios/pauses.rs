//! A workload whose clients time out at a paused process, and continue at another one.
//!
//! Each client writes growing numbers to a key of its own. At the end, the key must hold the last acknowledged one.

use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_testkit::{Connection, Proxy, Shape, Value};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Scenario;
use crate::stage::{ScenarioContext, TIMEOUT};

const PROMISE: &str = "No request that has waited through a long pause runs over a newer write.";

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "paused-endpoint",
        fault: "a server is suspended, and the clients of its endpoint time out and move on",
        promise: PROMISE,
        needs: &[],
        run: |stage| Box::pin(pause(stage, Paused::Endpoint)),
    },
    Scenario {
        name: "paused-leader",
        fault: "the leader in standalone mode is suspended, and the clients of its data port time out and move on",
        promise: PROMISE,
        needs: &[],
        run: |stage| Box::pin(pause(stage, Paused::Leader)),
    },
    Scenario {
        name: "paused-proxy",
        fault: "a proxy is suspended, and its clients time out and move on",
        promise: PROMISE,
        needs: &[],
        run: |stage| Box::pin(pause(stage, Paused::Proxy)),
    },
];

const VICTIM: u16 = 1;
const OTHER: u16 = 2;
const CLIENTS: usize = 12;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
const PACE: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_secs(6);
/// Below `stall-limit-ms`, which a replaced leader does not wait for.
const LEADER_PAUSE: Duration = Duration::from_secs(3);
/// Enough for a process to run what has waited for it.
const AFTERMATH: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Paused {
    Endpoint,
    Leader,
    Proxy,
}

struct Writer {
    number: usize,
    /// The address that it uses first, and the one that it moves to.
    addresses: [String; 2],
    stop: watch::Receiver<bool>,
}

struct Written {
    key: String,
    acknowledged: u64,
    has_moved: bool,
    /// The connections that it has given up without closing them.
    _abandoned: Vec<Connection>,
}

impl Writer {
    /// Writes until it is told to stop and its last write is acknowledged. A third of the writers connect for each
    /// write, so that theirs wait in the accept queue. Another third leave a connection open when they give it up.
    async fn run(self) -> Written {
        let key = format!("register:{}", self.number);
        let mut has_moved = false;
        let mut abandoned = Vec::new();
        let mut connection = None;
        let mut value = 0;
        loop {
            value += 1;
            if connection.is_none() || self.number.is_multiple_of(3) {
                connection = Connection::open(&self.addresses[usize::from(has_moved)]).await.ok();
            }
            let reply = match &mut connection {
                Some(connection) => {
                    connection.call_within(CLIENT_TIMEOUT, &["SET", &key, &value.to_string()]).await.ok()
                }
                None => None,
            };
            if reply != Some(Value::ok()) {
                has_moved = true;
                abandoned.extend(connection.take().filter(|_| self.number % 3 == 1));
            } else if *self.stop.borrow() {
                return Written { key, acknowledged: value, has_moved, _abandoned: abandoned };
            }
            sleep(PACE).await;
        }
    }
}

async fn pause(stage: &mut ScenarioContext, paused: Paused) -> Result<()> {
    let shape =
        if paused == Paused::Leader { Shape::standalone(3, "quorum-fsync") } else { Shape::default() };
    stage.start(shape.with_leader_endpoints()).await?;
    stage.cluster().transfer(0, VICTIM).await?;
    let proxy = match paused {
        Paused::Proxy => Some(Proxy::start(stage.cluster(), &[]).await?),
        _ => None,
    };
    let first = match &proxy {
        Some(proxy) => proxy.addr(),
        None if paused == Paused::Leader => stage.cluster().addr(VICTIM, 0),
        None => stage.cluster().leader_port(VICTIM),
    };
    let addresses = [first, stage.cluster().leader_port(OTHER)];
    let (stopping, stop) = watch::channel(false);
    let writers =
        (0..CLIENTS).map(|number| Writer { number, addresses: addresses.clone(), stop: stop.clone() });
    let writers: JoinSet<Written> = writers.map(Writer::run).collect();
    sleep(10 * PACE).await;

    match &proxy {
        Some(proxy) => proxy.freeze()?,
        None => stage.freeze(VICTIM)?,
    }
    sleep(if paused == Paused::Leader { LEADER_PAUSE } else { PAUSE }).await;
    stopping.send_replace(true);
    let written =
        tokio::time::timeout(TIMEOUT, writers.join_all()).await.context("the clients do not finish")?;
    let moved = written.iter().filter(|writer| writer.has_moved).count();
    stage.check(
        "every client continues at another server",
        moved == CLIENTS,
        format!("{moved} of {CLIENTS} did"),
    );
    match &proxy {
        Some(proxy) => proxy.thaw()?,
        None => stage.thaw(VICTIM)?,
    }
    stage.heals().await;
    sleep(AFTERMATH).await;

    let mut reader = stage.cluster().connect_endpoint(OTHER).await?;
    let mut reverted = Vec::new();
    for Written { key, acknowledged, .. } in &written {
        let value = reader.call_within(TIMEOUT, &["GET", key]).await?;
        if value != Value::bulk(acknowledged.to_string()) {
            reverted.push(format!("{key} fell from {acknowledged} to {value}"));
        }
    }
    let evidence = format!("{} of {CLIENTS} differ {reverted:?}", reverted.len());
    stage.check("each key holds its last acknowledged value", reverted.is_empty(), evidence);
    Ok(())
}
