//! Keeps log filters working that name the modules of released versions, such as `kvorum::connection=debug`.
//!
//! A log target is a module path, and these modules were all in the crate `kvorum`. Filters match by prefix,
//! so a plain `kvorum=debug` covers every crate and needs no translation.

/// Module paths below `kvorum::` in released versions, each with a target that now logs their lines.
const MOVED: &[(&str, &str)] = &[
    ("acl", "kvorum_frontend::auth"),
    ("client", "kvorum_frontend::client"),
    ("client::outcome", "kvorum_frontend::port::outcome"),
    ("command", "kvorum_frontend::command"),
    ("connection", "kvorum_frontend::connection"),
    ("memory", "kvorum_frontend::memory"),
    ("monitoring", "kvorum_monitoring"),
    ("monitoring::console::history", "kvorum_monitoring::history"),
    ("monitoring::console::journal", "kvorum_monitoring::events::journal"),
    ("monitoring::console::watch", "kvorum_monitoring::events::watch"),
    ("port", "kvorum_frontend::port"),
    ("port::admission", "kvorum_frontend::limits::admission"),
    ("port::forming", "kvorum::forming"),
    ("port::tls", "kvorum_frontend::tls"),
    ("sentinel", "kvorum_frontend::sentinel"),
    ("serve", "kvorum_frontend::serve"),
    ("settings::commands", "kvorum_frontend::command::config"),
    ("settings::offer", "kvorum_frontend::serve::offer"),
    ("settings::tls", "kvorum_frontend::serve::certificates"),
];

/// The directives that apply a filter directive to the modules that have moved out of its target.
pub(super) fn aliases(directive: &str) -> Vec<String> {
    let (target, level) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
    let Some(path) = target.strip_prefix("kvorum::") else { return Vec::new() };
    let alias = |(old, new): &(&str, &str)| {
        let submodule = if old.starts_with(path) { "" } else { path.strip_prefix(old)? };
        Some(format!("{new}{submodule}{level}"))
    };
    MOVED.iter().filter_map(alias).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_module_paths_reach_the_moved_modules() {
        assert_eq!(aliases("kvorum::connection=debug"), ["kvorum_frontend::connection=debug"]);
        assert_eq!(aliases("kvorum::command::audit"), ["kvorum_frontend::command::audit"]);
        assert_eq!(
            aliases("kvorum::client=off"),
            ["kvorum_frontend::client=off", "kvorum_frontend::port::outcome=off"]
        );
        for unchanged in ["info", "kvorum=debug", "kvorum::cli::server=debug", "kvorum_raft=debug"] {
            assert!(aliases(unchanged).is_empty(), "{unchanged}");
        }
    }
}
