//! Chooses the cluster of a proxy that starts, because its seeds may belong to two sites.
//!
//! Contract: it sends no password, and never guesses between two clusters that accept writes.

use crate::error::UpstreamError;
use crate::servers::{Failures, Servers};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kvorum_cluster::Address;
use kvorum_connection::command::proxy_protocol::for_proxy::Status;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Once a seed has answered, the others have until this long after the start.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// What a server says about its cluster, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Standing {
    Writable,
    /// It may be starting.
    Partitioned,
    Demoted,
    Replaced,
}

struct Answer {
    address: Address,
    cluster_id: String,
    standing: Standing,
}

impl Standing {
    fn of(status: &Status) -> Standing {
        match status {
            Status { is_replaced: true, .. } => Standing::Replaced,
            Status { is_demoted: true, .. } => Standing::Demoted,
            Status { is_partitioned: true, .. } => Standing::Partitioned,
            _ => Standing::Writable,
        }
    }
}

/// Returns the ID of the cluster.
pub(crate) async fn ask_seeds(servers: &Servers) -> Result<String, Failures> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let ask = async |address: Address| (address.clone(), servers.open(address).await);
    let mut asked = FuturesUnordered::from_iter(servers.candidates().into_iter().map(ask));
    let mut answers = Vec::new();
    let mut failures = Failures::default();
    loop {
        let next = if answers.is_empty() {
            Ok(asked.next().await)
        } else {
            timeout_at(deadline, asked.next()).await
        };
        match next {
            Ok(Some((address, Ok(connection)))) => {
                let standing = Standing::of(&connection.status);
                answers.push(Answer { address, cluster_id: connection.status.cluster_id, standing });
            }
            Ok(Some((address, Err(error)))) => failures.0.push((address, error)),
            Ok(None) | Err(_) => break,
        }
    }
    choose(&answers).map(str::to_owned).map_err(|refused| Failures([failures.0, refused.0].concat()))
}

fn choose(answers: &[Answer]) -> Result<&str, Failures> {
    let is_replaced = |answer: &Answer| {
        answers.iter().any(|it| it.cluster_id == answer.cluster_id && it.standing == Standing::Replaced)
    };
    let usable = || answers.iter().filter(|answer| !is_replaced(answer));
    let Some(best) = usable().min_by_key(|answer| answer.standing) else {
        return Err(Failures(
            answers.iter().map(|it| (it.address.clone(), UpstreamError::Replaced)).collect(),
        ));
    };
    let writable = || usable().filter(|answer| answer.standing == Standing::Writable);
    if writable().any(|other| other.cluster_id != best.cluster_id) {
        let refuse = |it: &Answer| {
            (it.address.clone(), UpstreamError::Ambiguous(it.cluster_id.escape_debug().to_string()))
        };
        return Err(Failures(writable().map(refuse).collect()));
    }
    Ok(&best.cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Standing::{Demoted, Partitioned, Replaced, Writable};

    #[test]
    fn the_only_writable_cluster_is_chosen_and_a_replaced_one_never() {
        for (seeds, expected) in [
            (&[("old", Demoted), ("new", Writable), ("new", Writable)][..], "new"),
            (&[("lost", Partitioned), ("new", Writable)], "new"),
            (&[("old", Demoted), ("new", Partitioned)], "new"),
            (&[("old", Demoted)], "old"),
            (&[("old", Demoted), ("old", Replaced)], "was replaced"),
            (&[("one", Writable), ("other", Writable)], "but so does another"),
        ] {
            let answer = |&(id, standing): &(&str, Standing)| Answer {
                address: Address::new(id, 7100),
                cluster_id: id.to_owned(),
                standing,
            };
            let answers = Vec::from_iter(seeds.iter().map(answer));
            match choose(&answers) {
                Ok(chosen) => assert_eq!(chosen, expected),
                Err(refused) => {
                    assert!(refused.lines().iter().all(|line| line.contains(expected)), "{seeds:?}")
                }
            }
        }
    }
}
