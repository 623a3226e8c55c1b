//! Settings in the environment: `KVORUM_BASE_PORT` for `base-port`.

use super::{Directive, Env, Place};
use crate::settings::name::{REMOVED, Setting};

/// Variables that the program reads, and that are no settings.
const OTHER_VARIABLES: [&str; 8] =
    ["CONFIG", "LAUNCHER", "PUBLISH", "BOOT_ID", "BUG", "CLOCK_OFFSET_MS", "FEATURE_LEVEL", "PORTABLE"];

/// Settings that an empty variable empties, as it did in releases. All other empty variables count as unset, because a compose file makes an
/// empty variable of one that is not set.
const EMPTIED: [&str; 7] = [
    "http-hosts",
    "latency-tracking-info-percentiles",
    "notify-keyspace-events",
    "peer-addresses",
    "peer-host",
    "trusted-addresses",
    "unixsocket",
];

pub(super) fn read(env: Env<'_>) -> Vec<Directive> {
    let directive = |name: String| {
        let variable = variable_of(&name);
        let value = env(&variable).filter(|value| !is_of_kubernetes(&variable, value))?;
        let counts = !value.is_empty() || EMPTIED.contains(&name.as_str());
        counts.then(|| Directive { name, value: value.into_bytes(), place: Place::Variable(variable) })
    };
    names().filter_map(directive).collect()
}

/// A warning if this variable has Kvorum's prefix, and no meaning.
#[must_use]
pub fn unknown_variable(name: &str, value: &str) -> Option<String> {
    let suffix = name.strip_prefix("KVORUM_")?;
    let is_known = OTHER_VARIABLES.contains(&suffix)
        || super::proxy::is_variable(name)
        || names().any(|known| variable_of(&known) == name);
    if is_known || value.is_empty() || is_of_kubernetes(name, value) {
        return None;
    }
    let meant = Setting::named(suffix).or_else(|| Setting::similar_to(suffix));
    let advice = meant.map(|setting| format!("; did you mean {}?", variable_of(&setting.name())));
    Some(format!("{name}: unknown variable, ignored{}", advice.unwrap_or_default()))
}

/// The settings whose variables are read.
fn names() -> impl Iterator<Item = String> {
    Setting::all_names().map(|(name, _)| name).chain(REMOVED.map(str::to_owned))
}

fn variable_of(name: &str) -> String {
    format!("KVORUM_{}", name.replace('-', "_").to_ascii_uppercase())
}

/// Whether Kubernetes has injected this variable for a Service whose name begins with `kvorum`.
pub(super) fn is_of_kubernetes(name: &str, value: &str) -> bool {
    let is_link = name.ends_with("_PORT")
        && ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    let is_of_port =
        name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|letter: char| letter.is_ascii_digit()));
    is_link || is_of_port || name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT")
}
