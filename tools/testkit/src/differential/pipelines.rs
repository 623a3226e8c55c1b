//! Sends pipelines on several connections at once. Redis must give the same replies for some interleaving of them.

use std::collections::BTreeSet;

use anyhow::{Result, bail};

use super::Pair;
use crate::client::blocking::Plain;
use crate::client::connection::{encode, words};
use crate::client::reply::Reply;
use crate::random::Random;

const CONNECTIONS: usize = 3;
const LONGEST_PIPELINE: u64 = 6;

/// In a new cluster of three shards, each has one of them.
const KEYS: [&str; 3] = ["a", "b", "c"];
const READ_ALL: [&str; 4] = ["MGET", KEYS[0], KEYS[1], KEYS[2]];

/// `K` and `L` stand for two different keys, and `V` for a value that no other command has.
const COMMANDS: [&str; 14] = [
    "GET K",
    "GET K",
    "SET K V GET",
    "APPEND K V",
    "APPEND K V",
    "GETDEL K",
    "MGET K L",
    "MGET a b c",
    "MSET K V L V",
    "DEL K L",
    "EXISTS a b c",
    "RENAME K L",
    "MSETNX K V L V",
    "EVAL return(redis.call('append',KEYS[1],ARGV[1])) 1 K V",
];

/// The commands of one connection, each with the reply of the server under test.
type Pipeline = Vec<(String, Reply)>;

/// A state of the search for an interleaving.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Point {
    /// How many commands of each pipeline have run.
    done: [usize; CONNECTIONS],
    /// The reply to [`READ_ALL`].
    values: Reply,
}

/// Compares this many sets of concurrent pipelines.
///
/// # Errors
/// When no interleaving explains the replies to one of them, or a server does not answer.
pub fn compare_pipelines(pair: &Pair, seed: u64, count: u64) -> Result<()> {
    let mut random = Random::new(seed);
    let mut redis = Plain::open(&pair.redis)?;
    let mut clients = (0..CONNECTIONS).map(|_| Plain::open(&pair.ours)).collect::<Result<Vec<_>, _>>()?;
    for _ in 0..count {
        clients[0].call(&["DEL", KEYS[0], KEYS[1], KEYS[2]])?;
        let before = clients[0].call(&READ_ALL)?;
        let mut sent = Vec::new();
        for client in &mut clients {
            let lines: Vec<String> =
                (0..=random.below(LONGEST_PIPELINE)).map(|_| command(&mut random)).collect();
            client.send(&lines.iter().flat_map(|line| encode(&words(line))).collect::<Vec<u8>>())?;
            sent.push(lines);
        }
        let mut pipelines: Vec<Pipeline> = Vec::new();
        for (client, lines) in clients.iter_mut().zip(sent) {
            pipelines
                .push(lines.into_iter().map(|line| Ok((line, client.receive()?))).collect::<Result<_>>()?);
        }
        let after = clients[0].call(&READ_ALL)?;
        if !can_interleave(&mut redis, &pipelines, before, &after)? {
            bail!("no order explains these replies:\n{}\nand then {}", describe(&pipelines), after.render());
        }
    }
    Ok(())
}

fn command(random: &mut Random) -> String {
    let first = random.below(3) as usize;
    let second = (first + 1 + random.below(2) as usize) % 3;
    let value = random.below(1_000_000).to_string();
    let fill = |word| match word {
        "K" => KEYS[first],
        "L" => KEYS[second],
        "V" => &value,
        _ => word,
    };
    Vec::from_iter(COMMANDS[random.below(COMMANDS.len() as u64) as usize].split(' ').map(fill)).join(" ")
}

fn can_interleave(redis: &mut Plain, pipelines: &[Pipeline], before: Reply, after: &Reply) -> Result<bool> {
    let mut open = vec![Point { done: [0; CONNECTIONS], values: before }];
    let mut seen = BTreeSet::new();
    while let Some(point) = open.pop() {
        let is_complete = pipelines.iter().map(Vec::len).eq(point.done);
        if is_complete && point.values == *after {
            return Ok(true);
        }
        for (number, pipeline) in pipelines.iter().enumerate() {
            let Some((line, ours)) = pipeline.get(point.done[number]) else { continue };
            restore(redis, &point.values)?;
            if redis.call(&words(line))? == *ours {
                let mut next = Point { done: point.done, values: redis.call(&READ_ALL)? };
                next.done[number] += 1;
                if seen.insert(next.clone()) {
                    open.push(next);
                }
            }
        }
    }
    Ok(false)
}

fn restore(redis: &mut Plain, values: &Reply) -> Result<()> {
    let Reply::Array(values) = values else { bail!("MGET has returned {}", values.render()) };
    for (key, value) in KEYS.into_iter().zip(values) {
        match value.text() {
            Some(value) => redis.call(&["SET", key, &value])?,
            None => redis.call(&["DEL", key])?,
        };
    }
    Ok(())
}

fn describe(pipelines: &[Pipeline]) -> String {
    let show = |pipeline: &Pipeline| {
        Vec::from_iter(pipeline.iter().map(|(line, reply)| format!("{line} => {}", reply.render())))
            .join("; ")
    };
    Vec::from_iter(pipelines.iter().map(show)).join("\n")
}
