//! CONFIG GET, CONFIG SET and CONFIG REWRITE.
//!
//! Names, units and error texts are Redis's where Redis has the setting. All ports of a server share its
//! settings, because they share a configuration file.

use kvorum_cluster::{ClusterSetting, NOTIFY_EVENTS, SETTINGS, SettingValue, SettingValues, ShownRole, Unit};
use kvorum_config::{
    EventClasses, IMMUTABLE, Password, PortProperties, RedisSetting, RewriteScope, ServerSetting,
    SettingChange, is_secret_setting, parse_cluster_value, show_cluster_value,
};
use kvorum_connection::acl::file::AclFile;
use kvorum_connection::command::integer;
use kvorum_connection::port::{BACKLOG, PortContext};
use kvorum_connection::route::addressing::Addressing;
use kvorum_keyspace::{Args, Error, Outcome, Sink, glob};
use std::collections::BTreeSet;
use tracing::warn;

/// A setting that CONFIG GET shows.
#[derive(Clone, Copy)]
enum Parameter {
    /// A setting of this server.
    Own(&'static ServerSetting),
    /// A setting of the whole cluster.
    Cluster(&'static ClusterSetting),
    /// Another setting of Redis.
    Redis(&'static RedisSetting),
}

/// The effect of a new value.
enum Effect {
    /// Nothing: it is the current value.
    None,
    /// This server.
    Own(SettingChange),
    /// The whole cluster.
    Cluster(&'static str, SettingValue),
    /// The user `default` of the cluster.
    Password(Password),
}

/// The part of a CONFIG SET that concerns the whole cluster.
#[derive(Default)]
pub(crate) struct ClusterChanges {
    pub(crate) values: SettingValues,
    pub(crate) password: Option<Password>,
}

/// All settings with the names that they have.
fn all() -> impl Iterator<Item = (String, Parameter)> {
    let own = ServerSetting::all().iter().flat_map(|row| {
        let old_name = match row.name().as_str() {
            "busy-reply-threshold" => Some("lua-time-limit"),
            "zone" => Some("availability-zone"),
            _ => None,
        };
        let old_name = old_name.or(row.former_name()).map(str::to_owned);
        [Some(row.name()), old_name].into_iter().flatten().map(move |name| (name, Parameter::Own(row)))
    });
    let of_cluster = SETTINGS.iter().flat_map(|setting| {
        let names = [Some(setting.name), setting.old_name].into_iter().flatten();
        names.map(move |name| (name.to_owned(), Parameter::Cluster(setting)))
    });
    let of_redis =
        RedisSetting::all().iter().flat_map(|row| row.names().map(move |name| (name, Parameter::Redis(row))));
    own.chain(of_cluster).chain(of_redis)
}

fn find(name: &[u8]) -> Option<(String, Parameter)> {
    all().find(|(other, _)| other.as_bytes().eq_ignore_ascii_case(name))
}

/// Whether each server has its own value of this setting.
pub(super) fn is_per_server(name: &[u8]) -> bool {
    find(name).is_some_and(|(name, it)| name != "requirepass" && !matches!(it, Parameter::Cluster(_)))
}

/// The value of a setting of the whole cluster, as it counts on this server.
fn value_in_cluster(context: PortContext<'_>, setting: &ClusterSetting) -> SettingValue {
    match setting.name {
        NOTIFY_EVENTS => {
            let settings = &context.port.settings;
            context.replica.inspect(|replica| settings.follow(&replica.view().topology));
            SettingValue::Number(settings.notify_keyspace_events.get().0.into())
        }
        name if matches!(
            setting.unit,
            Unit::Series(_) | Unit::ErrorRate | Unit::ImportMode | Unit::PerDatabase(_)
        ) =>
        {
            let changed =
                context.replica.and_then(|replica| replica.view().topology.settings.get(name).cloned());
            changed.unwrap_or_else(|| setting.default_value())
        }
        name => context.setting(name).into(),
    }
}

impl Parameter {
    fn value(self, context: PortContext<'_>, databases: u16) -> Vec<u8> {
        match self {
            Parameter::Own(row) if row.name() == "requirepass" => {
                context.port.server.users.shown_password().reveal().to_vec()
            }
            Parameter::Own(row) => row.value(&context.port.settings),
            Parameter::Cluster(setting) => {
                show_cluster_value(setting, &value_in_cluster(context, setting)).into_bytes()
            }
            Parameter::Redis(row) => {
                with_properties(context, |port| row.value(PortProperties { databases, ..port })).into_bytes()
            }
        }
    }

    /// Parses a new value, or returns Redis's error text.
    fn parse(self, text: &[u8], context: PortContext<'_>) -> Result<Effect, String> {
        match self {
            Parameter::Own(row) if row.name() == "requirepass" && context.replica.is_some() => {
                Ok(Effect::Password(text.into()))
            }
            Parameter::Own(row) => {
                let change = row.change(text, &context.port.settings)?;
                if row.name() == "maxclients" {
                    check_file_limit(text, context)?;
                }
                Ok(change.map_or(Effect::None, Effect::Own))
            }
            Parameter::Cluster(setting) if setting.name == NOTIFY_EVENTS => {
                let classes = parse_cluster_value(setting, text)?;
                let view = context.replica.map(|replica| replica.view());
                let shared = view
                    .as_ref()
                    .map(|view| &view.topology)
                    .filter(|topology| topology.level >= setting.level);
                Ok(match shared {
                    Some(topology) if topology.settings.get(setting.name) != Some(&classes) => {
                        Effect::Cluster(setting.name, classes)
                    }
                    _ => Effect::Own(Box::new(move |own| {
                        own.notify_keyspace_events.set(EventClasses::of(classes.number()))
                    })),
                })
            }
            Parameter::Cluster(setting) => match parse_cluster_value(setting, text)? {
                value if value == value_in_cluster(context, setting) => Ok(Effect::None),
                value => Ok(Effect::Cluster(setting.name, value)),
            },
            Parameter::Redis(row) => {
                Ok(with_properties(context, |port| row.change(text, port))?.map_or(Effect::None, Effect::Own))
            }
        }
    }
}

/// Rejects an increase of `maxclients` beyond what the limit on open files allows.
fn check_file_limit(text: &[u8], context: PortContext<'_>) -> Result<(), String> {
    let settings = &context.port.settings;
    let most = context.port.server.allowance.most_connections();
    let allowed = most.max(settings.maxclients.get()).max(settings.start.maxclients);
    if integer(text).is_ok_and(|wanted| wanted.unsigned_abs() > allowed) {
        return Err(format!(
            "The operating system is not able to handle the specified number of clients, try with {most}"
        ));
    }
    Ok(())
}

fn with_properties<T>(context: PortContext<'_>, read: impl FnOnce(PortProperties<'_>) -> T) -> T {
    let view = context.replica.map(|replica| (replica.view(), replica.id()));
    let master = view.as_ref().and_then(|(view, me)| match view.shown_role(*me)? {
        ShownRole::Slave { master, .. } => Addressing::Announced.replica(&view.topology, master.id),
        ShownRole::Master(_) => None,
    });
    let replicas = context
        .replica
        .and_then(|replica| Some(context.shown_shard(&replica.view().topology)?.replicas.len()));
    read(PortProperties {
        settings: &context.port.settings,
        number: context.port.number,
        mode: context.shown_mode(),
        databases: context.databases(),
        durability: context.replica.map(|replica| replica.view().topology.durability),
        replicas: replicas.unwrap_or(0),
        master,
        peer_port: context.port.peer_port,
        backlog: BACKLOG,
    })
}

/// CONFIG GET: names and values of the settings that match one of the patterns. A setting that was named
/// without wildcards is shown as the client wrote it.
pub(crate) fn get(
    context: PortContext<'_>,
    databases: u16,
    patterns: &[&[u8]],
    shows_secrets: bool,
    out: &mut dyn Sink,
) {
    let mut shown: Vec<(Vec<u8>, Parameter)> = Vec::new();
    let mut seen = BTreeSet::new();
    for pattern in patterns {
        if !pattern.iter().any(|byte| b"[*?".contains(byte)) {
            if let Some((name, setting)) = find(pattern)
                && seen.insert(name)
            {
                shown.push((pattern.to_vec(), setting));
            }
            continue;
        }
        for (name, setting) in all() {
            if glob::matches(pattern, name.as_bytes(), true) && seen.insert(name.clone()) {
                shown.push((name.into_bytes(), setting));
            }
        }
    }
    out.map(shown.len());
    for (name, setting) in shown {
        out.bulk(&name);
        let value = setting.value(context, databases);
        out.bulk(if shows_secrets || value.is_empty() || !is_secret_setting(&name) {
            &value
        } else {
            b"(redacted)"
        });
    }
}

/// CONFIG SET: changes all of the settings or none. Returns those of the whole cluster, which the caller has
/// to change.
pub(crate) fn set(context: PortContext<'_>, pairs: Args<'_>) -> Result<ClusterChanges, Error> {
    if !pairs.len().is_multiple_of(2) {
        return Err(Error::SYNTAX);
    }
    let mut settings: Vec<(String, Parameter, &[u8])> = Vec::new();
    for pair in pairs.chunks(2) {
        let Some((name, setting)) = find(pair[0]) else {
            let what = "ERR Unknown option or number of arguments for CONFIG SET - '";
            return Err(Error::quoting(what, pair[0], "'"));
        };
        if matches!(setting, Parameter::Redis(row) if row.is_fixed()) {
            return refuse(pair[0], IMMUTABLE);
        }
        if settings.iter().any(|(other, ..)| *other == name) {
            return refuse(pair[0], "duplicate parameter");
        }
        settings.push((name, setting, pair[1]));
    }
    let mut effects = Vec::new();
    for (name, setting, value) in &settings {
        match setting.parse(value, context) {
            Ok(effect) => effects.push(effect),
            Err(why) => return refuse(name.as_bytes(), &why),
        }
    }
    let of_tls: Vec<_> = settings
        .iter()
        .filter(|(name, ..)| name.starts_with("tls"))
        .map(|(name, _, value)| (name.as_str(), *value))
        .collect();
    if let Some((name, _)) = of_tls.first()
        && let Err(why) = context.port.server.tls.reconfigure(&of_tls)
    {
        return refuse(name.as_bytes(), &why);
    }
    let mut of_cluster = ClusterChanges::default();
    for effect in effects {
        match effect {
            Effect::None => {}
            Effect::Own(change) => change(&context.port.settings),
            Effect::Cluster(name, value) => _ = of_cluster.values.insert(name.to_owned(), value),
            Effect::Password(password) => of_cluster.password = Some(password),
        }
    }
    Ok(of_cluster)
}

/// CONFIG REWRITE: writes the settings that CONFIG SET can change to the configuration file, under the same
/// names.
pub(crate) fn rewrite(context: PortContext<'_>, scope: RewriteScope) -> Outcome {
    let settings = &context.port.settings;
    let Some(path) = &settings.file else {
        return Err(Error::new("ERR The server is running without a config file"));
    };

    // The file keeps its password while the one in force is not known here, or comes from a file of its own.
    let knows_password = context.port.server.users.shown_password() == settings.requirepass.get()
        && settings.start.requirepass_file.is_empty();
    let cluster_settings = SETTINGS.iter().filter(|_| context.replica.is_some());
    let cluster_values: Vec<_> =
        cluster_settings.map(|setting| (setting, value_in_cluster(context, setting))).collect();
    let write = || {
        let users = AclFile::new(context.port.server.users.all());
        if kvorum_config::rewrite_users(path, &users.text())? {
            crate::users::offer::record_file(settings, &users);
        }
        settings.rewrite(path, scope, knows_password, &cluster_values)
    };
    write().map_err(|error| {
        warn!(path = %path.display(), %error, "cannot rewrite the configuration file");
        Error::one_line(format!("ERR Rewriting config file: {error}"))
    })
}

/// The error of CONFIG SET. As in Redis, it names the setting as the client wrote it, except when the value
/// is not valid.
fn refuse<T>(name: &[u8], why: &str) -> Result<T, Error> {
    Err(Error::quoting("ERR CONFIG SET failed (possibly related to argument '", name, &format!("') - {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stand_once() {
        let names: BTreeSet<String> = all().map(|(name, _)| name).collect();
        assert_eq!(names.len(), all().count());
    }
}
