//! Finds passwords among the arguments of commands, for [`Command::secret`](kvorum_keyspace::Command::secret).

use kvorum_keyspace::Args;

const SETTINGS: [&[u8]; 4] = [b"requirepass", b"masterauth", b"masteruser", b"tls-key-file-pass"];

pub(super) fn of_config_set(args: Args<'_>, n: usize) -> bool {
    n >= 3 && n % 2 == 1 && SETTINGS.iter().any(|name| args[n - 1].eq_ignore_ascii_case(name))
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
