//! Decides whether two replies agree. They may differ only in what depends on clocks, chance, hash table order or
//! the identity of a server, and in what docs/reference/compatibility.md lists.

use super::{is, nesting};
use crate::client::reply::Reply;

/// Largest accepted difference between times that the two servers return.
const TOLERANCE_MS: u64 = 10_000;

/// Compares the replies on one connection, in their order.
#[derive(Default)]
pub(super) struct Comparator {
    /// The commands of the open transaction.
    queued: Vec<Vec<Vec<u8>>>,
    /// Whether the last SELECT has not succeeded on Redis.
    has_rejected_select: bool,
}

impl Comparator {
    /// Like [`agree`]. Compares each element of the reply to EXEC as the reply to its command.
    pub(super) fn agree(&mut self, argv: &[Vec<u8>], ours: &Reply, theirs: &Reply) -> bool {
        let results = match theirs {
            Reply::Array(results) if is(argv, "EXEC") => &results[..],
            _ => &[],
        };
        for (argv, reply) in self.queued.iter().map(Vec::as_slice).zip(results).chain([(argv, theirs)]) {
            // A queued SELECT counts as rejected until it has run, because its transaction may be aborted.
            if is(argv, "SELECT") {
                self.has_rejected_select = reply.render() != "OK";
            }
        }
        match (ours, theirs) {
            (_, Reply::Simple(status)) if status == "QUEUED" => self.queued.push(argv.to_vec()),
            (_, Reply::Simple(_)) if is(argv, "MULTI") => self.queued.clear(),
            (Reply::Array(ours), Reply::Array(theirs)) if is(argv, "EXEC") => {
                let mut replies = self.queued.iter().zip(ours.iter().zip(theirs));
                return ours.len() == theirs.len()
                    && replies.all(|(argv, (ours, theirs))| agree(argv, ours, theirs));
            }
            _ => return agree(argv, ours, theirs),
        }
        ours == theirs
    }

    /// Whether an endpoint has refused FLUSHDB after a rejected SELECT, as docs/reference/endpoint.md describes. The
    /// servers' data may differ from then on.
    pub(super) fn is_guarded_flush(&self, ours: &Reply) -> bool {
        self.has_rejected_select && ours.render().contains("the last SELECT of this connection was rejected")
    }
}

/// Whether the replies to a command are equal, apart from accepted differences.
pub(super) fn agree(argv: &[Vec<u8>], ours: &Reply, theirs: &Reply) -> bool {
    if ours == theirs {
        return true;
    }
    let argv = nesting::called_command(argv);
    let word = |at: usize| {
        argv.get(at).map(|word| String::from_utf8_lossy(word).to_ascii_uppercase()).unwrap_or_default()
    };
    let same_type =
        std::mem::discriminant(ours) == std::mem::discriminant(theirs) && !matches!(ours, Reply::Error(_));
    match word(0).as_str() {
        "PTTL" | "PEXPIRETIME" | "HPTTL" | "HPEXPIRETIME" => are_close(ours, theirs, TOLERANCE_MS),
        "TTL" | "EXPIRETIME" | "HTTL" | "HEXPIRETIME" => are_close(ours, theirs, TOLERANCE_MS / 1000),
        // Sets and large hashes have no order of their own, and SORT keeps theirs where elements are equal.
        "KEYS" | "HGETALL" | "HKEYS" | "HVALS" | "HRANDFIELD" | "HSCAN" | "SMEMBERS" | "SRANDMEMBER"
        | "SPOP" | "SINTER" | "SUNION" | "SDIFF" | "SSCAN" | "ZRANDMEMBER" | "ZSCAN" | "SORT" | "SORT_RO" => {
            ours.clone().sorted() == theirs.clone().sorted()
        }
        "SCAN" => scans_agree(&word(1), ours, theirs),
        "XPENDING" | "XINFO" | "XREADGROUP" => {
            without_times(argv, ours.clone()) == without_times(argv, theirs.clone())
        }
        // Any key is right, because the choice is random.
        "RANDOMKEY" | "TIME" | "LOLWUT" | "INFO" => same_type,
        // RESTORE checks the payload.
        "DUMP" => same_type,
        "HELLO" => without_identity(ours) == without_identity(theirs),
        // `frequency` in docs/reference/compatibility.md.
        "OBJECT" if word(1) == "FREQ" => true,
        // The clocks differ, and HELP has Kvorum's own wording.
        "OBJECT" if matches!(word(1).as_str(), "IDLETIME" | "HELP") => same_type,
        // Redis also counts the references from the arguments of a transaction.
        "OBJECT" if word(1) == "REFCOUNT" => matches!((ours, theirs), (Reply::Int(1), Reply::Int(2))),
        "CLIENT" => matches!(word(1).as_str(), "ID" | "INFO" | "LIST" | "HELP") && same_type,
        "CONFIG" if word(1) == "GET" => ours.clone().sorted() == theirs.clone().sorted(),
        // A command may be slow on only one server; `memory` in docs/reference/compatibility.md.
        "SLOWLOG" => matches!(word(1).as_str(), "GET" | "LEN") && same_type,
        // The list of all commands: Redis has more of them, in another order.
        "COMMAND" => argv.len() <= 2 && same_type,
        "LATENCY" => matches!(word(1).as_str(), "LATEST" | "RESET") && same_type,
        "MEMORY" => matches!(word(1).as_str(), "USAGE" | "DOCTOR" | "STATS") && same_type,
        _ => false,
    }
}

/// A complete scan from the start must find the same keys; other scans may differ.
fn scans_agree(cursor: &str, ours: &Reply, theirs: &Reply) -> bool {
    let parts = |reply: &Reply| match reply {
        Reply::Array(items) if items.len() == 2 => Some((items[0].clone(), items[1].clone().sorted())),
        _ => None,
    };
    match (parts(ours), parts(theirs)) {
        (Some(ours), Some(theirs)) => cursor != "0" || ours.0 != theirs.0 || ours == theirs,
        _ => false,
    }
}

/// The reply to HELLO without the fields that differ between any two servers: version, connection id and modules.
fn without_identity(reply: &Reply) -> Reply {
    let private = |key: &Reply| matches!(key.bytes(), Some(b"version" | b"id" | b"modules"));
    match reply {
        Reply::Map(pairs) => Reply::Map(pairs.iter().filter(|(key, _)| !private(key)).cloned().collect()),
        Reply::Array(items) => {
            Reply::Array(items.chunks(2).filter(|pair| !private(&pair[0])).flatten().cloned().collect())
        }
        other => other.clone(),
    }
}

/// Whether two times, or lists of times, are about equal. Negative numbers are codes.
fn are_close(ours: &Reply, theirs: &Reply, tolerance: u64) -> bool {
    match (ours, theirs) {
        (Reply::Int(ours @ 0..), Reply::Int(theirs @ 0..)) => ours.abs_diff(*theirs) <= tolerance,
        (Reply::Array(ours), Reply::Array(theirs)) if ours.len() == theirs.len() => {
            ours.iter().zip(theirs).all(|(ours, theirs)| are_close(ours, theirs, tolerance))
        }
        _ => ours == theirs,
    }
}

/// The reply to a command on streams, without the times of deliveries and without idle times.
pub fn without_times(argv: &[Vec<u8>], mut reply: Reply) -> Reply {
    if ["XINFO", "XPENDING", "XREADGROUP"].iter().any(|name| is(argv, name)) {
        clear_times(&mut reply, !is(argv, "XINFO"));
    }
    reply
}

/// `has_idle_entries` says that entries have four elements, of which the third is an idle time.
fn clear_times(reply: &mut Reply, has_idle_entries: bool) {
    const THIS_CENTURY: i64 = 1_000_000_000_000;
    let items: Vec<&mut Reply> = match reply {
        Reply::Array(items) => items.iter_mut().collect(),
        Reply::Map(pairs) => pairs.iter_mut().flat_map(|(key, value)| [key, value]).collect(),
        _ => return,
    };
    let is_entry = has_idle_entries && items.len() == 4;
    let mut follows_name = false;
    for (at, item) in items.into_iter().enumerate() {
        let is_idle_time = follows_name || is_entry && at == 2;
        follows_name = matches!(item.bytes(), Some(b"idle" | b"inactive"));
        match item {
            Reply::Int(time @ 0..) if is_idle_time || !has_idle_entries && *time >= THIS_CENTURY => *time = 0,
            other => clear_times(other, has_idle_entries),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn argv(line: &str) -> Vec<Vec<u8>> {
        crate::golden::words(line).unwrap()
    }

    #[test]
    fn each_reply_of_a_transaction_has_the_tolerance_of_its_command() {
        let mut comparator = Comparator::default();
        for (line, status) in [("MULTI", "OK"), ("TTL k", "QUEUED"), ("INCR k", "QUEUED")] {
            let status = Reply::Simple(status.to_owned());
            assert!(comparator.agree(&argv(line), &status, &status));
        }
        let replies = |numbers: &[i64]| Reply::Array(numbers.iter().copied().map(Reply::Int).collect());
        let mut agrees = |ours: &[i64]| comparator.agree(&argv("EXEC"), &replies(ours), &replies(&[100, 1]));
        assert!(agrees(&[99, 1]));
        assert!(!agrees(&[100, 2]));
        assert!(!agrees(&[100]));
    }

    #[test]
    fn replies_agree_only_as_far_as_they_must() {
        let (int, bulk) = (Reply::Int, |text: &str| Reply::Bulk(text.as_bytes().to_vec()));
        assert!(agree(&argv("TTL k"), &int(100), &int(99)));
        assert!(!agree(&argv("TTL k"), &int(-1), &int(-2)) && !agree(&argv("TTL k"), &int(100), &int(200)));
        assert!(
            !agree(&argv("GET k"), &bulk("a"), &bulk("b"))
                && !agree(&argv("GET k"), &Reply::Null, &Reply::NullArray)
        );
        let (ab, ba) = (Reply::Array(vec![bulk("a"), bulk("b")]), Reply::Array(vec![bulk("b"), bulk("a")]));
        assert!(agree(&argv("KEYS *"), &ab, &ba) && !agree(&argv("MGET a b"), &ab, &ba));
        let error = |text: &str| Reply::Error(text.into());
        assert!(!agree(&argv("INFO x"), &error("ERR a"), &error("ERR b")));
    }
}
