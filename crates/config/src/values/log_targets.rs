//! Keeps log filters working that name the modules of released versions, such as `kvorum::connection=debug`.
//!
//! A log target is a module path. Filters match by prefix, so a plain `kvorum=debug` covers every crate and needs
//! no translation.

/// Module paths below `kvorum::` up to 0.2, each with the target that logs their lines in 0.3.
const MOVED_IN_0_3: &[(&str, &str)] = &[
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

/// Targets of 0.3, each with the one that now logs its lines.
const MOVED_IN_0_4: &[(&str, &str)] = &[
    ("kvorum_frontend::auth", "kvorum_frontend::client::auth"),
    ("kvorum_frontend::command::acl", "kvorum_frontend::command::admin::acl"),
    ("kvorum_frontend::command::config", "kvorum_frontend::command::admin::config"),
    ("kvorum_frontend::command::debug", "kvorum_frontend::command::diagnostics::debug"),
    ("kvorum_frontend::command::persistence", "kvorum_frontend::command::admin::persistence"),
    ("kvorum_frontend::command::server", "kvorum_frontend::command::admin::server"),
    (
        "kvorum_frontend::connection::endpoint_listener",
        "kvorum_frontend::connection::accept::endpoint_listener",
    ),
    ("kvorum_frontend::connection::flow", "kvorum_frontend::connection::transport::flow"),
    ("kvorum_frontend::connection::listener", "kvorum_frontend::connection::accept::listener"),
    ("kvorum_frontend::memory", "kvorum_frontend::limits::memory"),
    ("kvorum_frontend::tls", "kvorum_frontend::port::server::tls"),
    ("kvorum_node::admin::service", "kvorum_node::node::admin_service"),
    ("kvorum_node::copies", "kvorum_node::memory::copies"),
    ("kvorum_node::data_dir::set_aside", "kvorum_node::local::set_aside"),
    ("kvorum_node::defrag", "kvorum_node::memory::defrag"),
    ("kvorum_node::health::divergence", "kvorum_node::membership::divergence"),
    ("kvorum_node::membership::changes", "kvorum_node::meta::changes"),
    ("kvorum_node::membership::meta", "kvorum_node::meta::group"),
    ("kvorum_node::membership::replacements", "kvorum_node::meta::replacements"),
    ("kvorum_node::membership::upgrade", "kvorum_node::meta::upgrade"),
    ("kvorum_node::peer::announce", "kvorum_node::membership::announce"),
];

/// The directives that apply a filter directive to the modules that have moved out of its target.
pub(super) fn aliases(directive: &str) -> Vec<String> {
    let (target, level) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
    let targets = match target.strip_prefix("kvorum::") {
        Some(path) => {
            let in_0_3 = moved(MOVED_IN_0_3, path);
            let in_0_4 = in_0_3.iter().flat_map(|target| moved(MOVED_IN_0_4, target)).collect();
            [in_0_3, in_0_4].concat()
        }
        None => moved(MOVED_IN_0_4, target),
    };
    targets.into_iter().map(|target| target + level).collect()
}

fn moved(moves: &[(&str, &str)], path: &str) -> Vec<String> {
    let alias = |(old, new): &(&str, &str)| {
        let submodule = if old.starts_with(path) { "" } else { path.strip_prefix(old)? };
        // A needless alias would override the user's own directive for a module in between.
        (!new.starts_with(path)).then(|| format!("{new}{submodule}"))
    };
    moves.iter().filter_map(alias).collect()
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
        assert_eq!(aliases("kvorum_node::defrag=debug"), ["kvorum_node::memory::defrag=debug"]);
        assert_eq!(aliases("kvorum::acl"), ["kvorum_frontend::auth", "kvorum_frontend::client::auth"]);
        for unchanged in
            ["info", "kvorum_node=debug", "kvorum=debug", "kvorum::cli::server=debug", "kvorum_raft=debug"]
        {
            assert!(aliases(unchanged).is_empty(), "{unchanged}");
        }
    }
}
