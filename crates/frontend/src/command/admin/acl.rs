//! ACL: users and their rights.

use crate::acl::file::AclFile;
use crate::acl::{self, DEFAULT, User, UserMap};
use crate::client::Client;
use crate::client::auth::change::{self, UserStore};
use crate::client::auth::{Author, offer};
use crate::command::endpoint::leaders;
use crate::command::endpoint::servers::{self, Broadcast, Ports};
use crate::command::{
    Answer, Call, DONE, DeferredReply, at_once, help, in_order, integer, lookup, reply, serve, table,
};
use crate::port::{PortContext, ServerContext};
use crate::route::CLUSTER_DOWN;
use kvorum_cluster::Mode;
use kvorum_config::replace_file;
use kvorum_keyspace::{Command, Error, Run, Sink};
use ring::rand::{SecureRandom, SystemRandom};
use std::sync::Arc;

const ADMIN: &str = "admin noscript loading stale";
const PLAIN: &str = "noscript loading stale";

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("acl", -2, Run::Container)
    .about("server", "6.0.0", "Manages users and their permissions")
    .subcommands(&[
        serve("acl|deluser", -3, &in_order(deluser).on_server())
            .flags("user_names")
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .usage("username [username ...]")
            .about("server", "6.0.0", "Removes users, and disconnects their clients"),
        serve("acl|load", 2, &in_order(load).at_endpoint(load_at_endpoint))
            .flags(ADMIN)
            .flags("callable")
            .about("server", "6.0.0", "Replaces the cluster's users with those in aclfile"),
        serve("acl|save", 2, &in_order(save).at_endpoint(save_at_endpoint))
            .flags(ADMIN)
            .flags("callable")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .about("server", "6.0.0", "Writes the users to aclfile"),
        serve("acl|help", 2, &at_once(help)).flags("loading stale").about(
            "server",
            "6.0.0",
            "Describes the subcommands",
        ),
        serve("acl|list", 2, &at_once(list).on_server()).flags("inspects").flags(ADMIN).about(
            "server",
            "6.0.0",
            "Lists all users with their rules",
        ),
        serve("acl|users", 2, &at_once(users).on_server()).flags("inspects").flags(ADMIN).about(
            "server",
            "6.0.0",
            "Lists the user names",
        ),
        serve("acl|setuser", -3, &in_order(setuser).on_server())
            .flags("user_rules")
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .usage("username [rule [rule ...]]")
            .about("server", "6.0.0", "Creates or changes a user"),
        serve("acl|whoami", 2, &at_once(whoami)).flags(PLAIN).about(
            "server",
            "6.0.0",
            "Returns the connection's user name",
        ),
        serve("acl|getuser", 3, &at_once(getuser).on_server())
            .flags("inspects")
            .secret(|_, n| n >= 2)
            .flags(ADMIN)
            .usage("username")
            .about("server", "6.0.0", "Returns a user's permissions"),
        serve("acl|cat", -2, &at_once(cat)).flags(PLAIN).usage("[categoryname]").about(
            "server",
            "6.0.0",
            "Lists ACL categories, or the commands in one",
        ),
        serve("acl|dryrun", -4, &at_once(dryrun).on_server())
            .flags("inspects")
            .flags(ADMIN)
            .usage("username command [arg [arg ...]]")
            .about("server", "7.0.0", "Checks whether a user may run a command"),
        serve("acl|genpass", -2, &at_once(genpass)).flags(PLAIN).usage("[bits:integer]").about(
            "server",
            "6.0.0",
            "Generates a random password",
        ),
        serve("acl|log", -2, &in_order(log).on_servers(Ports::Endpoint, merged_log))
            .flags("inspects")
            .flags(ADMIN)
            .usage("[count | RESET]")
            .about("server", "6.0.0", "Lists denied commands and failed logins"),
    ])];

const NO_FILE: Error = Error::new(
    "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER \
     command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store users \
     in the Redis configuration.",
);

fn whoami(Call { session, out, .. }: Call<'_>) -> Answer {
    out.bulk(session.client.login().name());
    DONE
}

fn users(Call { context, out, .. }: Call<'_>) -> Answer {
    let users = context.port.server.users.all();
    out.array(users.len());
    users.keys().for_each(|name| out.bulk(name));
    DONE
}

fn list(Call { context, out, .. }: Call<'_>) -> Answer {
    let users = context.port.server.users.all();
    out.array(users.len());
    users.values().for_each(|user| out.bulk(&user.shown().line()));
    DONE
}

fn getuser(Call { args, context, out, .. }: Call<'_>) -> Answer {
    match context.port.server.users.get(args[2]) {
        Some(user) => user.shown().describe(out),
        None => out.null(),
    }
    DONE
}

/// The reply of a command that changes users: a number, or OK. A client that has removed its own user gets it before it is disconnected.
fn changing<F>(
    client: &Arc<Client>,
    context: PortContext<'_>,
    work: impl FnOnce(Arc<ServerContext>, UserStore) -> F,
) -> Result<DeferredReply, Error>
where
    F: Future<Output = Result<Option<usize>, Error>> + Send + 'static,
{
    let store = context.replica.ok_or(Error::new(CLUSTER_DOWN))?.admin().user_store();
    let (client, working) = (Arc::clone(client), work(Arc::clone(&context.port.server), store));
    let changed = async move {
        client.spare();
        let outcome = working.await;
        reply(move |out| {
            client.spare_no_more();
            match outcome {
                Ok(Some(number)) => out.count(number),
                Ok(None) => out.ok(),
                Err(error) => out.error(error.text()),
            }
        })
    };
    Ok(DeferredReply::of_change(changed))
}

fn setuser(Call { session, command, args, context, .. }: Call<'_>) -> Answer {
    let (name, rules): (_, Vec<Vec<u8>>) =
        (args[2].to_vec(), args[3..].iter().map(|rule| rule.to_vec()).collect());
    let catalog = context.port.server.users.catalog;
    let scope = [name.clone()];
    let edit = move |users: &mut UserMap, now_ms| {
        let old = users.get(&name).cloned().unwrap_or_else(|| Arc::new(User::new(catalog, &name)));
        let rules: Vec<&[u8]> = rules.iter().map(Vec::as_slice).collect();
        users.insert(name.clone(), Arc::new(old.with_rules(&rules, now_ms)?));
        Ok(None)
    };
    let author = Author::new(&session.client, command, args);
    let work = async move |server: Arc<ServerContext>, store| {
        change::change(&server.users, &store, Some(&author), change::Scope::Named(&scope), edit).await
    };
    changing(&session.client, context, work)?.answer()
}

fn deluser(Call { session, command, args, context, .. }: Call<'_>) -> Answer {
    if args[2..].contains(&DEFAULT) {
        return Err(Error::new("ERR The 'default' user cannot be removed"));
    }
    let names: Vec<Vec<u8>> = args[2..].iter().map(|name| name.to_vec()).collect();
    let scope = names.clone();
    let edit =
        move |users: &mut UserMap, _| Ok(Some(names.iter().filter_map(|name| users.remove(name)).count()));
    let author = Author::new(&session.client, command, args);
    let work = async move |server: Arc<ServerContext>, store| {
        change::change(&server.users, &store, Some(&author), change::Scope::Named(&scope), edit).await
    };
    changing(&session.client, context, work)?.answer()
}

/// Runs work with `aclfile` on another thread.
async fn with_file<T: Send + 'static>(
    server: &Arc<ServerContext>,
    work: impl FnOnce(&ServerContext, &str) -> Result<T, String> + Send + 'static,
) -> Result<T, Error> {
    let server = Arc::clone(server);
    let done = tokio::task::spawn_blocking(move || work(&server, &server.settings.start.aclfile)).await;
    done.unwrap_or_else(|error| Err(error.to_string())).map_err(|why| Error::one_line(format!("ERR {why}")))
}

fn load(Call { session, command, args, context, .. }: Call<'_>) -> Answer {
    if context.port.settings.start.aclfile.is_empty() {
        return Err(NO_FILE);
    }
    let author = Author::new(&session.client, command, args);
    changing(&session.client, context, async move |server, store| {
        let file = with_file(&server, |server, path| {
            AclFile::read(server.users.catalog, path).map_err(|why| format!("{why}. No user was changed"))
        })
        .await?;
        for warning in &file.warnings {
            tracing::warn!("{warning}");
        }
        let edit = |users: &mut UserMap, now_ms| {
            change::replace(users, &file.users, now_ms);
            Ok(())
        };
        change::change(&server.users, &store, Some(&author), change::Scope::All, edit).await?;
        with_file(&server, move |server, _| {
            offer::record_file(&server.settings, &file);
            Ok(None)
        })
        .await
    })?
    .answer()
}

fn save(Call { session, context, .. }: Call<'_>) -> Answer {
    if context.port.settings.start.aclfile.is_empty() {
        return Err(NO_FILE);
    }
    let write = |server: &ServerContext, path: &str| {
        let file = AclFile::new(server.users.all());
        let written = std::fs::canonicalize(path).and_then(|path| replace_file(&path, &file.text()));
        written.map_err(|error| format!("There was an error trying to save the ACLs: {path}: {error}"))?;
        offer::record_file(&server.settings, &file);
        Ok(None)
    };
    let saving = changing(&session.client, context, async move |server, _| with_file(&server, write).await)?;
    // The file is local, so this needs no majority.
    DeferredReply { confirms_author: false, ..saving }.answer()
}

fn cat(Call { args, out, .. }: Call<'_>) -> Answer {
    let Some(category) = args.get(2) else {
        let all = kvorum_keyspace::command::ACL_CATEGORIES;
        out.array(all.len());
        all.iter().for_each(|category| out.bulk(category.as_bytes()));
        return DONE;
    };
    if args.len() > 3 {
        return Err(Error::unknown_subcommand_or_arity("acl", args[1]));
    }
    let category = category.to_ascii_lowercase();
    if !kvorum_keyspace::command::ACL_CATEGORIES.iter().any(|known| known.as_bytes() == category) {
        return Err(Error::quoting("ERR Unknown category '", args[2], "'"));
    }
    let in_category = |row: &&Command| row.acl_categories().any(|own| own.as_bytes() == category);
    let names: Vec<&str> = table().rows().filter(in_category).map(|row| row.name).collect();
    out.array(names.len());
    names.iter().for_each(|name| out.bulk(name.as_bytes()));
    DONE
}

fn dryrun(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let user = context
        .port
        .server
        .users
        .get(args[2])
        .ok_or_else(|| Error::quoting("ERR User '", args[2], "' not found"))?;
    let request = &args[3..];
    let top = lookup(request[0]).filter(|top| top.opaque || top.resolve(request).is_ok());
    let command =
        acl::named(top.ok_or_else(|| Error::quoting("ERR Command '", request[0], "' not found"))?, request);
    command.check_arity(request)?;
    match user.check(command, request).err().and_then(|denial| denial.object(command, request)) {
        Some((reason, object)) => out.bulk(&reason.describe(&user.name, object)),
        None => out.ok(),
    }
    DONE
}

fn genpass(Call { session, args, out, .. }: Call<'_>) -> Answer {
    const WRONG: Error = Error::new(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    );
    let bits = match &args[2..] {
        [] => 256,
        [bits] => integer(bits)?,
        _ => return Err(Error::unknown_subcommand_or_arity("acl", args[1])),
    };
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=4096).contains(bits)).ok_or(WRONG)?;
    if session.replies_are_logged {
        return Err(Error::new(
            "ERR ACL GENPASS is not allowed in a write transaction, because its reply would be stored",
        ));
    }
    let mut random = vec![0; bits.div_ceil(8)];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| Error::new("ERR The system's random number generator is unavailable"))?;
    let digits = hex::encode(random);
    out.bulk(&digits.as_bytes()[..bits.div_ceil(4)]);
    DONE
}

fn log(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let denials = &context.port.server.users.denials;
    match &args[2..] {
        [] => denials.write(10, out),
        [word] if word.eq_ignore_ascii_case(b"reset") => {
            denials.clear();
            out.ok();
        }
        [count] => denials.write(usize::try_from(integer(count)?).unwrap_or(0), out),
        _ => return Err(Error::unknown_subcommand_or_arity("acl", args[1])),
    }
    DONE
}

/// ACL LOG at an endpoint: the entries of all servers, newest first.
fn merged_log(call: Call<'_>) -> Answer {
    let count = match call.args.get(2) {
        None => 10,
        Some(word) if word.eq_ignore_ascii_case(b"reset") => return servers::change_all(call),
        Some(count) => usize::try_from(integer(count)?).unwrap_or(0),
    };
    Broadcast::new(&call).read(move |logs, out| {
        let mut entries = Vec::new();
        for log in &logs {
            let elements = log.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default();
            let mut start = 0;
            for end in kvorum_resp::reply_ends(elements) {
                entries.push(&elements[start..end]);
                start = end;
            }
        }
        // An entry ends with the integer `timestamp-last-updated`.
        let updated = |entry: &[u8]| integer(entry.rsplit(|byte| *byte == b':').next()?.trim_ascii()).ok();
        entries.sort_by_key(|entry| std::cmp::Reverse(updated(entry)));
        entries.truncate(count);
        out.array(entries.len());
        for entry in entries {
            out.encoded(entry);
        }
    })
}

/// Uses the leader's file in standalone mode, and otherwise this server's.
fn load_at_endpoint(call: Call<'_>) -> Answer {
    if call.context.mode() == Mode::Standalone { leaders::standalone_only(call) } else { load(call) }
}

fn save_at_endpoint(call: Call<'_>) -> Answer {
    if call.context.mode() == Mode::Standalone { leaders::standalone_only(call) } else { save(call) }
}
