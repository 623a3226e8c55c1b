//! The requests of the clients, and their commands.
//!
//! An *account* is a slot with a balance and a journal. Whatever changes the balance appends its ID to the journal.
//! All balances begin at 0, and transfers keep that total. Some accounts also have a queue.

use kvorum_testkit::random::Random;

/// One shard begins with five of them, so a script on all of them locks that whole shard.
pub(super) const ACCOUNTS: usize = 10;
pub(super) const QUEUES: usize = 4;
/// Pipelines use only so many accounts, so that they often meet.
const BUSY_ACCOUNTS: usize = 5;
pub(super) const ID_BYTES: usize = 5;
/// The TTL of journals, which outlasts every wrong clock.
pub(super) const JOURNAL_TTL_MS: i64 = 1_000_000_000;

/// Runs each argument as a command whose words are separated by commas.
const SCRIPT: &str = "local replies = {} for n, line in ipairs(ARGV) do local words = {} \
    for word in line:gmatch('[^,]+') do words[#words + 1] = word end \
    replies[n] = redis.call(unpack(words)) end return replies";

/// One command. The ID of its operation is the value that it writes, and names the keys that only it uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Appends to an account's journal, and returns the new length.
    Append(usize),
    /// Returns the length of a journal.
    Length(usize),
    /// Changes a balance, and returns it.
    Add(usize, i64),
    /// Sets a balance to `to`, which is `by` more than its client has read under WATCH.
    Set { account: usize, by: i64, to: i64 },
    /// Returns a balance.
    Balance(usize),
    /// Returns all balances with MGET.
    Balances,
    /// Writes its ID to one key in each busy account with MSET.
    Stamp,
    /// Returns those keys with MGET.
    Stamps,
    /// Renews the TTL of a journal.
    Renew(usize),
    /// Returns that TTL.
    Ttl(usize),
    /// Pushes to a queue.
    Push(usize),
    /// Moves an element from a queue to a list of its own, and returns it.
    Move { queue: usize, blocks: bool },
    /// Blocks on all queues, and returns an element.
    Pop,
    /// Creates a token, which may expire after so many milliseconds.
    Create(Option<u64>),
    /// Removes the TTL of the previous operation's token, and returns whether that was still there.
    Persist,
    /// Renames the previous operation's token.
    Rename,
}

/// How the steps of an operation are sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Form {
    /// It has one step.
    Plain,
    Transaction,
    /// It declares the keys of so many steps.
    Script(usize),
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) form: Form,
    pub(super) steps: Vec<Step>,
}

pub(super) fn journal_key(account: usize) -> String {
    format!("j{{{account}}}")
}

pub(super) fn balance_key(account: usize) -> String {
    format!("b{{{account}}}")
}

fn stamp_key(account: usize) -> String {
    format!("s{{{account}}}")
}

pub(super) fn queue_key(queue: usize) -> String {
    format!("q{{{queue}}}")
}

impl Step {
    /// The account whose slot it uses, if that is exactly one.
    pub(super) fn account(self) -> Option<usize> {
        use Step::{Add, Append, Balance, Length, Move, Push, Renew, Set, Ttl};
        match self {
            Append(n) | Length(n) | Add(n, _) | Balance(n) | Renew(n) | Ttl(n) | Push(n) => Some(n),
            Set { account: n, .. } | Move { queue: n, .. } => Some(n),
            _ => None,
        }
    }

    pub(super) fn command(self, id: usize) -> String {
        let all = |count: usize, key: fn(usize) -> String| Vec::from_iter((0..count).map(key)).join(" ");
        match self {
            Step::Append(n) => format!("APPEND {} {id:0ID_BYTES$}", journal_key(n)),
            Step::Length(n) => format!("STRLEN {}", journal_key(n)),
            Step::Add(n, by) => format!("INCRBY {} {by}", balance_key(n)),
            Step::Set { account, to, .. } => format!("SET {} {to}", balance_key(account)),
            Step::Balance(n) => format!("GET {}", balance_key(n)),
            Step::Balances => format!("MGET {}", all(ACCOUNTS, balance_key)),
            Step::Stamp => format!(
                "MSET {} {id}",
                Vec::from_iter((0..BUSY_ACCOUNTS).map(stamp_key)).join(&format!(" {id} "))
            ),
            Step::Stamps => format!("MGET {}", all(BUSY_ACCOUNTS, stamp_key)),
            Step::Renew(n) => format!("PEXPIRE {} {JOURNAL_TTL_MS}", journal_key(n)),
            Step::Ttl(n) => format!("PTTL {}", journal_key(n)),
            Step::Push(n) => format!("RPUSH {} {id}", queue_key(n)),
            Step::Move { queue, blocks: false } => format!("LMOVE {} moved{id} LEFT RIGHT", queue_key(queue)),
            Step::Move { queue, blocks: true } => {
                format!("BLMOVE {} moved{id} LEFT RIGHT 0.3", queue_key(queue))
            }
            Step::Pop => format!("BLPOP {} 0.3", all(QUEUES, queue_key)),
            Step::Create(None) => format!("SET token{id} 1"),
            Step::Create(Some(ttl_ms)) => format!("SET token{id} 1 PX {ttl_ms}"),
            Step::Persist => format!("PERSIST token{}", id - 1),
            Step::Rename => format!("RENAME token{} renamed{id}", id - 1),
        }
    }

    /// The read that shows in the end what it has done to the keys that only it uses.
    pub(super) fn evidence(self, id: usize) -> Option<String> {
        match self {
            Step::Move { .. } => Some(format!("LRANGE moved{id} 0 -1")),
            Step::Persist => Some(format!("PTTL token{}", id - 1)),
            // 1 for the old name, and 2 for the new one.
            Step::Rename => Some(format!("EXISTS token{} renamed{id} renamed{id}", id - 1)),
            _ => None,
        }
    }
}

impl Request {
    pub(super) fn plain(step: Step) -> Request {
        Request { form: Form::Plain, steps: vec![step] }
    }

    /// A transaction or a script.
    fn atomic(steps: Vec<Step>, random: &mut Random) -> Request {
        let form = match random.below(6) {
            0 | 1 => Form::Script(1),
            2 => Form::Script(steps.len()),
            _ => Form::Transaction,
        };
        Request { form, steps }
    }

    /// Its commands, each as a list of words. The last reply is its result.
    pub(super) fn commands(&self, id: usize) -> Vec<Vec<String>> {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let commands = self.steps.iter().map(|step| words(&step.command(id)));
        match self.form {
            Form::Plain => commands.collect(),
            Form::Transaction => {
                [words("MULTI")].into_iter().chain(commands).chain([words("EXEC")]).collect()
            }
            Form::Script(declared) => {
                // Endpoints trust a script only if it never leaves its slots, so such calls get a source of their own.
                let has_one_slot = self.steps.iter().all(|step| step.account() == self.steps[0].account());
                let source =
                    if has_one_slot { format!("{SCRIPT} -- in one slot") } else { SCRIPT.to_owned() };
                let head = ["EVAL".to_owned(), source, declared.to_string()];
                let keys = commands.clone().take(declared).map(|mut command| command.swap_remove(1));
                vec![head.into_iter().chain(keys).chain(commands.map(|command| command.join(","))).collect()]
            }
        }
    }
}

/// Three different accounts.
pub(super) fn some_accounts(random: &mut Random) -> [usize; 3] {
    let mut accounts: [usize; ACCOUNTS] = std::array::from_fn(|n| n);
    accounts.sort_by_cached_key(|_| random.next());
    [accounts[0], accounts[1], accounts[2]]
}

/// Requests that may use several shards, and follow each other in a pipeline.
pub(super) fn across_slots(random: &mut Random) -> Vec<Request> {
    use Step::{Add, Append, Balance, Balances, Create, Length, Move, Persist, Push, Rename, Ttl};
    let [a, b, c] = some_accounts(random);
    let queue = random.below(QUEUES as u64) as usize;
    let amount = 1 + random.below(99).cast_signed();
    let mut requests = Vec::new();
    let steps = match random.below(16) {
        0..=4 => vec![Append(a), Add(a, -amount), Ttl(b), Append(b), Add(b, amount), Length(a)],
        5 => vec![Length(a), Append(b), Ttl(c), Append(c)],
        6 => vec![Append(a), Push(queue), Append(b)],
        7 => vec![Append(a), Move { queue, blocks: false }, Length(b)],
        8 => vec![Length(a), Balances],
        9 => (0..ACCOUNTS).flat_map(|n| [Length(n), Ttl(n)]).chain([Balance(a)]).collect(),
        10 | 11 => vec![Length(a), Length(b), Length(c)],
        12 => return vec![Request::plain(Push(queue)), Request::plain(Move { queue, blocks: false })],
        13 => return vec![Request::plain(Create(None)), Request::plain(Rename)],
        _ => {
            // It expires at about the time of the next request.
            requests.push(Request::plain(Create(Some(5 + random.below(40)))));
            vec![Append(a), Persist]
        }
    };
    requests.push(Request::atomic(steps, random));
    requests
}

/// A script that reads one account after another.
pub(super) fn audit(random: &mut Random) -> Request {
    Request { form: Form::Script(1), steps: some_accounts(random).map(Step::Length).into() }
}

/// A request that never waits for the coordinator, unless a lock holds it back.
pub(super) fn without_coordinator(random: &mut Random) -> Request {
    use Step::{Append, Balance, Balances, Length, Push, Renew};
    let account = random.below(ACCOUNTS as u64) as usize;
    match random.below(12) {
        0 | 1 => Request::plain(Append(account)),
        2..=4 => Request::atomic(vec![Append(account), Renew(account), Balance(account)], random),
        5..=7 => Request::plain(Length(account)),
        8 => Request::plain(Push(account % QUEUES)),
        _ => Request::plain(Balances),
    }
}

/// Requests that each use one slot or are split, and whose order matters.
pub(super) fn pipeline(random: &mut Random) -> Vec<Request> {
    use Step::{Append, Length, Stamp, Stamps};
    let reads_only = random.chance(25);
    let len = 1 + random.below(6);
    let request = |_| {
        let account = random.below(BUSY_ACCOUNTS as u64) as usize;
        match random.below(if reads_only { 5 } else { 12 }) {
            0..=3 => Request::plain(Length(account)),
            4 => Request::plain(Stamps),
            5 => Request::plain(Stamp),
            6 | 7 => Request::atomic(vec![Length(account), Append(account)], random),
            _ => Request::plain(Append(account)),
        }
    };
    (0..len).map(request).collect()
}
