//! Finds passwords among the arguments of commands, for [`Command::secret`](kvorum_keyspace::Command::secret).

use kvorum_config::is_secret_setting;
use kvorum_keyspace::Args;

pub(super) fn of_config_set(args: Args<'_>, n: usize) -> bool {
    n >= 3 && n % 2 == 1 && is_secret_setting(args[n - 1])
}

/// SENTINEL SET name option value …, also with misplaced options.
pub(crate) fn of_sentinel_set(args: Args<'_>, n: usize) -> bool {
    n >= 3 && [b"auth-pass", b"auth-user"].iter().any(|option| args[n - 1].eq_ignore_ascii_case(*option))
}

/// HELLO [protover [AUTH user password] [SETNAME name]]
pub(super) fn of_hello(args: Args<'_>, index: usize) -> bool {
    let mut at = 2;
    while let Some(option) = args.get(at) {
        if option.eq_ignore_ascii_case(b"auth") {
            if (at + 1..=at + 2).contains(&index) {
                return true;
            }
            at += 3;
        } else if option.eq_ignore_ascii_case(b"setname") {
            at += 2;
        } else {
            return false;
        }
    }
    false
}
