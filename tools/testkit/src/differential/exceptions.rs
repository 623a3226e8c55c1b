//! Commands that the generators leave out, because Kvorum differs from Redis on purpose.
//!
//! Most are input that release 0.2 accepted and Redis 8.6 rejects: `released` in docs/reference/compatibility.md. The golden script
//! `generic/released_input` covers them.

use std::collections::BTreeSet;

use super::collections::{ROWS, WEIGHTS};

/// Whether Kvorum may answer this command, or a later SORT, differently from Redis.
pub fn is_exception(argv: &[Vec<u8>]) -> bool {
    let Some((name, args)) = argv.split_first() else { return false };
    let has = |option: &str| args.iter().any(|word| word.eq_ignore_ascii_case(option.as_bytes()));
    let follows = |options: &[&str], is_odd: fn(&[u8]) -> bool| {
        let is_option =
            |word: &[u8]| options.iter().any(|option| word.eq_ignore_ascii_case(option.as_bytes()));
        args.windows(2).any(|pair| is_option(&pair[0]) && is_odd(&pair[1]))
    };
    let has_lenient_number = || args.iter().any(|word| word.starts_with(b" ") || word.starts_with(b"0x"));
    let is_sorted = |key: &Vec<u8>| ROWS.iter().chain(WEIGHTS).any(|sorted| key == sorted);
    match String::from_utf8_lossy(name).to_ascii_uppercase().as_str() {
        "HEXPIRE" | "HPEXPIRE" | "HEXPIREAT" | "HPEXPIREAT" => {
            has("XX") && !has("NX") && has("GT") != has("LT") || args.get(1).is_some_and(|time| is_far(time))
        }
        // Redis 8.6.2 can fail an assertion when it gives one field a TTL twice.
        "HSETEX" if repeats_a_field(args) => true,
        "HGETEX" | "HSETEX" => has("NX") || has("XX") || follows(&["EX", "PX", "EXAT", "PXAT"], is_far),
        "SCAN" => args.first().is_some_and(|cursor| matches!(cursor.first(), None | Some(b'-' | 0))),
        // Redis cuts the index to 32 bits, and so overwrites another element.
        "LSET" => {
            args.get(1).and_then(|index| integer(index)).is_some_and(|index| i32::try_from(index).is_err())
        }
        "ZRANGE" | "ZRANGESTORE" => has("BYSCORE") && has_lenient_number(),
        "ZCOUNT" | "ZRANGEBYSCORE" | "ZREVRANGEBYSCORE" | "ZREMRANGEBYSCORE" => has_lenient_number(),
        // Redis sends two replies: the old value, and the error.
        "SET" if has("GET") => follows(&["IFDEQ", "IFDNE"], |digest| digest.len() != 16),
        _ => args.first().is_some_and(is_sorted) && has_lenient_number(),
    }
}

/// Whether the arguments of HSETEX name a field twice.
fn repeats_a_field(args: &[Vec<u8>]) -> bool {
    let mut words = args.iter().skip_while(|word| !word.eq_ignore_ascii_case(b"FIELDS")).skip(1);
    let count = words.next().and_then(|count| usize::try_from(integer(count)?).ok());
    let mut seen = BTreeSet::new();
    words.step_by(2).take(count.unwrap_or(0)).any(|field| !seen.insert(field))
}

/// Whether a time lies after the year 4199, even in milliseconds.
fn is_far(time: &[u8]) -> bool {
    integer(time).is_some_and(|time| time >= 1 << 46)
}

fn integer(word: &[u8]) -> Option<i64> {
    std::str::from_utf8(word).ok()?.parse().ok()
}
