//! Keeps URLs and connection strings with passwords out of the process list and out of usage errors.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use kvorum_config::Source;

const HIDDEN: &str = "(hidden)";

/// The arguments with asterisks in place of secrets. Each keeps its length.
pub(super) fn arguments(args: &[OsString]) -> Vec<OsString> {
    let mut redacted = Source::redact(args);
    for arg in redacted.iter_mut().skip(1).filter(|arg| has_credentials(&arg.to_string_lossy())) {
        *arg = "*".repeat(arg.len()).into();
    }
    redacted
}

/// Hides the argument that a usage error quotes, if it may be a secret or a part of one.
pub(super) fn usage_error(mut error: clap::Error, args: &[OsString]) -> clap::Error {
    // Clap splits lists at commas, and the shell splits an unquoted connection string at spaces.
    let has_secrets = arguments(args) != args;
    let is_transfer = args.get(1).is_some_and(|command| command == "import" || command == "export");
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        let Some(ContextValue::String(text)) = error.get(kind) else { continue };
        let is_flag = kind == ContextKind::InvalidArg && text.starts_with(['-', '<', '[']);
        if (has_secrets || is_transfer) && !is_flag && !text.is_empty() {
            error.insert(kind, ContextValue::String(HIDDEN.to_owned()));
        } else if let Some((flag, _)) = text.split_once(char::is_whitespace)
            && error.kind() == ErrorKind::UnknownArgument
        {
            // A flag and its value came as one argument. The tips would quote both.
            error.insert(kind, ContextValue::String(format!("{flag} {HIDDEN}")));
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

fn has_credentials(text: &str) -> bool {
    let text = text.replace(' ', "").to_ascii_lowercase();
    let has_user_info = text.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
    has_user_info || ["password=", "accountkey=", "sig="].iter().any(|name| text.contains(name))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    /// A plus sign stands for a space within an argument.
    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(|word| word.replace('+', " ").into()).collect()
    }

    #[test]
    fn the_process_list_shows_no_credentials() {
        let redacted = arguments(&words("kvorum import --from a:1,Password=x redis://x@a --to b:2"));
        assert_eq!(redacted, words("kvorum import --from ************** *********** --to b:2"));
        let redacted =
            arguments(&words("kvorum server --requirepass+x=y --user+a+>xy --user b on >xy --port 1"));
        assert_eq!(redacted, words("kvorum server --requirepass+*** --user+a+>** --user b on >** --port 1"));
    }

    #[test]
    fn usage_errors_quote_no_password() {
        for line in [
            "kvorum import --from a --to b:1,password=sesame",
            "kvorum import --from a --to me:sesame@b:1",
            "kvorum import redis://:sesame@a --to b:1",
            "kvorum import --from a --to b:1 --pass open sesame",
            "kvorum import --form=redis://:sesame@a",
            "kvorum export --from a:1 --to b:1, password=sesame",
            "kvorum redis://:sesame@a",
            "kvorum server --requirpass+sesame",
            "kvorum cluster status --pass+sesame",
        ] {
            let args = words(line);
            let error = crate::cli::Cli::command().try_get_matches_from(&args).unwrap_err();
            assert!(!usage_error(error, &args).to_string().contains("sesame"), "{line}");
        }
    }
}
