//! Recognizes the requests with which libraries examine a server: the script of [`CLUSTER_PROBE`](super::CLUSTER_PROBE), and the
//! read of [`TIE_BREAKER`](super::TIE_BREAKER).

use kvorum_keyspace::command::routed::script_sha;
use kvorum_keyspace::{Args, Command, Flags};

/// The SHA-1 of the script in version 4.3.1, and in later ones.
const SHAS: [&str; 2] =
    ["49105b59e673a288709050feac1574c01d33eb36", "f61feadfc2dcdc2819e91c91a45e26ddaec7a6a1"];

/// Whether a request is the probe.
#[inline]
pub(crate) fn is_cluster_probe(command: &Command, args: Args<'_>) -> bool {
    command.flags.has(Flags::RUNS_SCRIPT) && calls_one_of(&SHAS, command, args)
}

/// Whether a request in this database reads the tie-breaker. Almost all fail the first comparison.
#[inline]
pub(crate) fn is_tie_breaker_read(db: u16, args: Args<'_>) -> bool {
    matches!(args, [verb, b"__Booksleeve_TieBreak"] if verb.eq_ignore_ascii_case(b"GET")) && db == 0
}

fn calls_one_of(shas: &[&str], command: &Command, args: Args<'_>) -> bool {
    matches!(args, [_, _, b"2", b"test1", b"test2", ..])
        && script_sha(command, args).is_some_and(|sha| shas.contains(&sha.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_needs_both_its_keys_and_its_script() {
        const RETURN: &str = "63143b6f8007b98c53ca2149822777b3566f9241";
        let is_probe = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            calls_one_of(&[RETURN], kvorum_keyspace::lookup(args[0]).unwrap(), &args)
        };
        assert!(is_probe("EVAL return 2 test1 test2"));
        assert!(is_probe(&format!("EVALSHA {RETURN} 2 test1 test2 value")));
        assert!(!is_probe("EVAL return 2 test1 test3"));
        assert!(!is_probe("EVAL return; 2 test1 test2"));
    }
}
