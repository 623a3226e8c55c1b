//! Puts random commands into transactions and scripts.

use super::{Commands, KEYS, NO_ERROR_BEFORE, is};
use crate::random::Random;

/// Scripts that run their arguments as a command, and return its reply. Maps and sets of RESP3 become sorted lists,
/// because Lua does not define the order of a table.
const SCRIPTS: [&str; 3] = [
    "return redis.call(unpack(ARGV))",
    "return redis.pcall(unpack(ARGV))",
    "local function ordered(reply) if type(reply) ~= 'table' then return reply end \
     local keyed, keys, list = reply.map or reply.set, {}, {} \
     if not keyed then for key, item in pairs(reply) do reply[key] = ordered(item) end return reply end \
     for key in pairs(keyed) do keys[#keys + 1] = key end table.sort(keys) \
     for at, key in ipairs(keys) do list[2 * at - 1], list[2 * at] = key, ordered(keyed[key]) end return list end \
     redis.setresp(3) return ordered(redis.pcall(unpack(ARGV)))",
];

/// Commands that would wait outside a transaction or script. The timeouts are short, because a reduced history may lose its MULTI.
const BLOCKING: &[&str] = &[
    "BLPOP keys 0.01",
    "BRPOP keys 0.01",
    "BLMOVE key key LEFT RIGHT 0.01",
    "BRPOPLPUSH key key 0.01",
    "BLMPOP 0.01 2 key key RIGHT COUNT count",
    "BZPOPMIN keys 0.01",
    "BZPOPMAX keys 0.01",
    "BZMPOP 0.01 2 key key MIN COUNT count",
    "XREAD BLOCK 10 STREAMS stream entry",
    "XREADGROUP GROUP group consumer BLOCK 10 STREAMS stream >",
];

/// Most commands of a transaction. One invalid command aborts it, so long ones would seldom run.
const TRANSACTION: u64 = 6;

/// The requests of a pipeline with `count` random commands.
pub(super) fn pipeline(commands: &mut Commands, random: &mut Random, mut count: u64) -> Vec<Vec<Vec<u8>>> {
    let mut requests = Vec::new();
    while count > 0 {
        let is_transaction = random.chance(7);
        let length = if is_transaction { 1 + random.below(TRANSACTION.min(count)) } else { 1 };
        requests.extend(is_transaction.then(|| split("MULTI")));
        for _ in 0..length {
            let is_scripted = random.chance(20);
            let may_block = (is_transaction || is_scripted) && random.chance(4);
            let command = if may_block {
                blocking(commands, random)
            } else {
                any_command(commands, requests.is_empty(), is_transaction || is_scripted)
            };
            requests.extend(preparation(&command));
            requests.push(if is_scripted { in_script(random, command) } else { command });
        }
        requests.extend(is_transaction.then(|| split(if random.chance(3) { "DISCARD" } else { "EXEC" })));
        count -= length;
    }
    requests
}

/// A script that runs the command.
pub(super) fn in_script(random: &mut Random, command: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let script = SCRIPTS[random.below(SCRIPTS.len() as u64) as usize];
    ["EVAL", script, "0"].into_iter().map(Vec::from).chain(command).collect()
}

/// The inverse of [`in_script`]. Returns any other request as it is.
pub(super) fn called_command(argv: &[Vec<u8>]) -> &[Vec<u8>] {
    match argv {
        [_, script, _, command @ ..] if SCRIPTS.iter().any(|own| own.as_bytes() == script) => command,
        _ => argv,
    }
}

fn any_command(commands: &mut Commands, is_first: bool, is_nested: bool) -> Vec<Vec<u8>> {
    loop {
        let command = commands.command();
        let has = |word: &str| command.iter().any(|other| other.eq_ignore_ascii_case(word.as_bytes()));
        // Redis sends no reply to a failed login while earlier replies are in its buffer.
        let may_hang = has("AUTH") && !is_first;
        if !(may_hang || is_nested && commands.scope.excludes_nested(&command)) {
            return command;
        }
    }
}

fn blocking(commands: &mut Commands, random: &mut Random) -> Vec<Vec<u8>> {
    let line = BLOCKING[random.below(BLOCKING.len() as u64) as usize];
    line.split(' ').flat_map(|kind| commands.argument(kind)).collect()
}

/// The request that makes Redis's reply to a command predictable, if it needs one.
fn preparation(command: &[Vec<u8>]) -> Option<Vec<Vec<u8>>> {
    if is(command, "DBSIZE") {
        // Redis counts a key that was set with a past deadline until a command looks at it; Kvorum expires it at once.
        return Some(
            std::iter::once(b"EXISTS".to_vec()).chain(KEYS.iter().map(|key| key.to_vec())).collect(),
        );
    }
    (is(command, "SORT") || is(command, "SORT_RO")).then(|| split(NO_ERROR_BEFORE))
}

fn split(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').map(Vec::from).collect()
}
