//! ACL: users and their rights.

use crate::command::endpoint::leaders;
use crate::command::endpoint::servers::{self, Broadcast, Ports};
use crate::command::handlers::{Handlers, handle};
use crate::users::offer;
use kvorum_cluster::Mode;
use kvorum_config::replace_file;
use kvorum_connection::acl::file::AclFile;
use kvorum_connection::acl::{self, DEFAULT, User, UserMap};
use kvorum_connection::client::Client;
use kvorum_connection::client::auth::Author;
use kvorum_connection::client::auth::change::{self, UserStore};
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, integer, lookup, reply};
use kvorum_connection::port::{PortContext, ServerContext};
use kvorum_connection::route::CLUSTER_DOWN;
use kvorum_keyspace::{Error, Sink};
use std::sync::Arc;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("acl|deluser", deluser),
    handle("acl|load", load).at_endpoint(load_at_endpoint),
    handle("acl|save", save).at_endpoint(save_at_endpoint),
    handle("acl|list", list),
    handle("acl|users", users),
    handle("acl|setuser", setuser),
    handle("acl|getuser", getuser),
    handle("acl|dryrun", dryrun),
    handle("acl|log", log).on_servers(Ports::Endpoint, merged_log),
];

const NO_FILE: Error = Error::new(
    "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER \
     command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store users \
     in the Redis configuration.",
);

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

fn dryrun(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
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
    match user
        .check(command, session.client.db(), request)
        .err()
        .and_then(|denial| denial.object(command, request))
    {
        Some((reason, object)) => out.bulk(&reason.describe(&user.name, object)),
        None => out.ok(),
    }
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
