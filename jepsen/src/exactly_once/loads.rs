//! Counters, a queue and a session store. Each checks its replies and its final state, and returns a summary.

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::Value;
use kvorum_testkit::client::Request;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::random::Random;
use kvorum_testkit::workload::session_store::WebSession;
use tokio::task::JoinSet;

use super::client::{Clients, StrictClient};

/// Keys of each private counter, so that it uses all shards and most migrations move one.
const KEYS: usize = 8;
const SESSIONS: usize = 12;
/// The element that tells a consumer to finish.
const END_OF_QUEUE: i64 = 0;

/// Starts all loads. One that ends before [`Clients::stop`] has failed.
pub(super) async fn start(clients: &Clients, random: &mut Random) -> Result<JoinSet<Result<String>>> {
    let pair = async |name| anyhow::Ok([clients.connect(name).await?, clients.connect(name).await?]);
    let mut loads = JoinSet::new();
    for style in [Style::Single, Style::Pipeline, Style::Transaction, Style::Script] {
        loads.spawn(private_counters(clients.connect(style.name()).await?, style));
    }
    loads.spawn(shared_counter(pair("shared counter").await?));
    loads.spawn(queue(clients.connect("producer").await?, pair("consumer").await?));
    loads.spawn(session_store(pair("session store").await?, random.fork()));
    Ok(loads)
}

/// How a client sends its increments.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    Single,
    Pipeline,
    Transaction,
    Script,
}

impl Style {
    fn name(self) -> &'static str {
        match self {
            Style::Single => "INCR",
            Style::Pipeline => "pipeline",
            Style::Transaction => "MULTI",
            Style::Script => "EVAL",
        }
    }

    /// The requests that raise a counter to `value`, each with its only correct reply.
    fn increment(self, key: &str, value: i64) -> Vec<(Request, Value)> {
        let incr = words(&format!("INCR {key}"));
        let get = words(&format!("GET {key}"));
        let result = Value::Integer(value);
        let queued = || Value::Status("QUEUED".to_owned());
        match self {
            Style::Single => vec![(incr, result)],
            // A recovered read must not see the write that follows it.
            Style::Pipeline => vec![(get.clone(), stored(value - 1)), (incr, result), (get, stored(value))],
            Style::Transaction => vec![
                (words("MULTI"), Value::ok()),
                (get, queued()),
                (incr, queued()),
                (words("EXEC"), Value::Array(vec![stored(value - 1), result])),
            ],
            Style::Script => {
                vec![(words(&format!("EVAL return(redis.call('INCR',KEYS[1])) 1 {key}")), result)]
            }
        }
    }
}

/// Counters with one writer, who can predict every reply.
async fn private_counters(mut client: StrictClient, style: Style) -> Result<String> {
    let name = style.name();
    let mut values = [0; KEYS];
    let mut turns = (0..KEYS).cycle();
    let depth = if style == Style::Pipeline { 2 * KEYS } else { 1 };
    while client.continues().await {
        let mut exchanges = Vec::new();
        for key in turns.by_ref().take(depth) {
            values[key] += 1;
            exchanges.extend(style.increment(&format!("once:{name}:{key}"), values[key]));
        }
        let (requests, expected): (Vec<_>, Vec<_>) = exchanges.into_iter().unzip();
        let replies = client.pipeline(&requests).await?;
        for ((request, expected), reply) in requests.iter().zip(expected).zip(replies) {
            ensure!(reply == expected, "{name}: {request:?} returned {reply}, expected {expected}");
        }
    }
    for (key, value) in values.into_iter().enumerate() {
        check_stored(&mut client, &format!("once:{name}:{key}"), value).await?;
    }
    Ok(format!("{name}: {} increments, with replies 1..n on each of {KEYS} keys", values.iter().sum::<i64>()))
}

async fn shared_counter([mut first, mut second]: [StrictClient; 2]) -> Result<String> {
    let replies = tokio::try_join!(increment_shared(&mut first), increment_shared(&mut second))?;
    let count = check_sequence(&[replies.0, replies.1]).context("shared counter")?;
    check_stored(&mut first, "once:shared", count).await?;
    Ok(format!("shared counter: replies 1..{count}"))
}

async fn increment_shared(client: &mut StrictClient) -> Result<Vec<i64>> {
    let mut replies = Vec::new();
    while client.continues().await {
        replies.push(number(&client.call("INCR once:shared").await?)?);
    }
    Ok(replies)
}

async fn queue(mut producer: StrictClient, [first, second]: [StrictClient; 2]) -> Result<String> {
    let (pushed, first, second) = tokio::try_join!(produce(&mut producer), consume(first), consume(second))?;
    let popped = check_sequence(&[first, second]).context("queue")?;
    let left = number(&producer.call("LLEN once:queue").await?)?;
    ensure!(popped == pushed && left == 0, "queue: {pushed} pushed, {popped} popped, {left} left");
    Ok(format!("BLPOP: {popped} elements, each delivered once"))
}

async fn produce(client: &mut StrictClient) -> Result<i64> {
    let mut pushed = 0;
    while client.continues().await {
        pushed += 1;
        client.call(&format!("RPUSH once:queue {pushed}")).await?;
    }
    client.call(&format!("RPUSH once:queue {END_OF_QUEUE} {END_OF_QUEUE}")).await?;
    Ok(pushed)
}

async fn consume(mut client: StrictClient) -> Result<Vec<i64>> {
    let mut elements = Vec::new();
    loop {
        let reply = client.call("BLPOP once:queue 0").await?;
        let Some([_, element]) = reply.items() else { bail!("BLPOP returned {reply}") };
        match number(element)? {
            END_OF_QUEUE => return Ok(elements),
            element => elements.push(element),
        }
    }
}

/// Each page view locks a session, and saves it with one more visit.
async fn session_store([mut first, mut second]: [StrictClient; 2], mut random: Random) -> Result<String> {
    let visits =
        tokio::try_join!(view_pages(&mut first, random.fork()), view_pages(&mut second, random.fork()))?;
    let mut saves = 0;
    for (index, visits) in visits.0.into_iter().zip(visits.1).enumerate() {
        let session = WebSession(index);
        let count = check_sequence(&[visits.0, visits.1]).with_context(|| session.data_key())?;
        check_stored(&mut first, &session.data_key(), count).await?;
        let owner = first.call(&format!("GET {}", session.lock_key())).await?;
        ensure!(owner == Value::Null, "{session:?} is still locked by {owner}");
        saves += count;
    }
    Ok(format!("session store: {saves} saves, none lost, no lock left"))
}

/// Returns the visit counts that this client has saved in each session.
async fn view_pages(client: &mut StrictClient, mut random: Random) -> Result<Vec<Vec<i64>>> {
    let mut saved = vec![Vec::new(); SESSIONS];
    while client.continues().await {
        let session = WebSession(random.below(SESSIONS as u64) as usize);
        let owner = format!("{}-{}", client.id(), random.next());
        let reply = client.request(session.lock(&owner)).await?;
        let Some([holder, data, _, was_locked]) = reply.items() else { bail!("locking returned {reply}") };
        if *holder != Value::bulk(&owner) {
            continue;
        }
        ensure!(*was_locked == Value::Null, "{session:?}: the lock script ran twice");
        let visits = if *data == Value::Null { 1 } else { number(data)? + 1 };
        let reply = client.request(session.save(&owner, &visits.to_string())).await?;
        ensure!(reply == Value::Null, "{session:?}: the save script ran twice, or the lock was lost");
        saved[session.0].push(visits);
    }
    Ok(saved)
}

/// Checks that each client got ascending numbers, and that together they got exactly 1 to n. Returns n.
fn check_sequence(clients: &[Vec<i64>]) -> Result<i64> {
    ensure!(clients.iter().all(|numbers| numbers.is_sorted()), "a client got numbers out of order");
    let mut all = clients.concat();
    all.sort_unstable();
    for (expected, &found) in (1..).zip(&all) {
        ensure!(found >= expected, "{found} was returned twice");
        ensure!(found == expected, "{expected} was never returned");
    }
    Ok(all.last().copied().unwrap_or(0))
}

async fn check_stored(client: &mut StrictClient, key: &str, expected: i64) -> Result<()> {
    let found = client.call(&format!("GET {key}")).await?;
    ensure!(found == stored(expected), "{key} is {found} at the end, expected {expected}");
    Ok(())
}

/// The reply to GET for a counter with this value.
fn stored(value: i64) -> Value {
    if value == 0 { Value::Null } else { Value::bulk(value.to_string()) }
}

fn number(reply: &Value) -> Result<i64> {
    reply.integer().or_else(|| reply.text()?.parse().ok()).with_context(|| format!("{reply} is not a number"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_duplicates_and_reordering_are_found() {
        let error = |clients: &[Vec<i64>]| check_sequence(clients).unwrap_err().to_string();
        assert_eq!(check_sequence(&[vec![1, 4], vec![2, 3]]).unwrap(), 4);
        assert_eq!(error(&[vec![1, 4], vec![2]]), "3 was never returned");
        assert_eq!(error(&[vec![1, 2], vec![2]]), "2 was returned twice");
        assert_eq!(error(&[vec![2, 1]]), "a client got numbers out of order");
    }
}
