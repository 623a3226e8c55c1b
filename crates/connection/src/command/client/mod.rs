//! CLIENT: settings of the client's own connection, and information about the connections of the port.

pub mod connection;
pub(super) mod tracking;

use super::{Answer, Call, DONE, at_once, help, in_order, integer, serve};
use crate::client::tracking::{Wishes, check_prefixes, overlap, overlapping, redirect};
use crate::command::session::{Caching, Replies};
use crate::command::{AT_ONCE, IN_ORDER, by_server};
use crate::stats::clock::{self};
use kvorum_keyspace::{Command, Error, Outcome, Run, Sink};

pub(super) static COMMANDS: &[Command] = &[
    Command::new("client", -2, Run::Container)
        .about("connection", "2.4.0", "Inspects and controls client connections")
        .subcommands(&[
            serve("client|tracking", -3, &in_order(tracking).stateful())
                .flags("noscript loading stale")
                .usage("<ON | OFF> [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] \
                        [OPTOUT] [NOLOOP]")
                .about("connection", "6.0.0", "Turns cache invalidation messages on or off"),
            serve("client|trackinginfo", 2, &at_once(trackinginfo))
                .flags("noscript loading stale")
                .about("connection", "6.2.0", "Returns the connection's tracking options"),
            serve("client|id", 2, &at_once(id))
                .flags("noscript loading stale")
                .about("connection", "5.0.0", "Returns the connection's ID"),
            serve("client|info", 2, &at_once(info))
                .flags("noscript loading stale")
                .tips("nondeterministic_output")
                .about("connection", "6.2.0", "Describes the connection"),
            serve("client|caching", 3, &at_once(caching))
                .flags("noscript loading stale")
                .usage("<YES | NO>")
                .about("connection", "6.0.0", "Sets whether the next command's keys are tracked"),
            serve("client|reply", 3, &at_once(reply).stateful())
                .flags("noscript loading stale")
                .usage("<ON | OFF | SKIP>")
                .about("connection", "3.2.0", "Turns replies on or off"),
            serve("client|getname", 2, &at_once(getname))
                .flags("noscript loading stale")
                .about("connection", "2.6.9", "Returns the connection's name"),
            serve("client|unpause", 2, &by_server(AT_ONCE).across_servers())
                .flags("admin noscript loading stale callable")
                .about("connection", "6.2.0", "Resumes paused clients"),
            serve("client|help", 2, &at_once(help))
                .flags("loading stale")
                .about("connection", "5.0.0", "Describes the subcommands"),
            serve("client|no-evict", 3, &at_once(no_evict).stateful())
                .flags("admin noscript loading stale inspects")
                .usage("<ON | OFF>")
                .about("connection", "7.0.0", "Exempts the connection from client eviction"),
            serve("client|kill", -3, &by_server(AT_ONCE).across_servers())
                .flags("admin noscript loading stale")
                .usage("<ip:port | <[ID client-id] | [TYPE <NORMAL | MASTER | SLAVE | REPLICA | PUBSUB>] | \
                        [USER username] | [ADDR ip:port] | [LADDR ip:port] | [SKIPME <YES | NO>] | [MAXAGE seconds]> [<[ID client-id] \
                        | [TYPE <NORMAL | MASTER | SLAVE | REPLICA | PUBSUB>] | [USER username] | [ADDR \
                        ip:port] | [LADDR ip:port] | [SKIPME <YES | NO>] | [MAXAGE seconds]> ...]>")
                .about("connection", "2.4.0", "Closes connections"),
            serve("client|setname", 3, &at_once(setname).stateful())
                .flags("noscript loading stale").tips("request_policy:all_nodes response_policy:all_succeeded")
                .usage("connection-name")
                .about("connection", "2.6.9", "Names the connection"),
            serve("client|list", -2, &by_server(IN_ORDER).across_servers())
                .flags("admin noscript loading stale inspects")
                .tips("nondeterministic_output")
                .usage("[TYPE <NORMAL | MASTER | REPLICA | PUBSUB>] [ID client-id [client-id ...]]")
                .about("connection", "2.4.0", "Lists the connections"),
            serve("client|pause", -3, &by_server(AT_ONCE).across_servers())
                .flags("admin noscript loading stale callable")
                .usage("timeout [WRITE | ALL]")
                .about("connection", "3.0.0", "Pauses all commands, or only writes"),
            serve("client|unblock", -3, &by_server(AT_ONCE).across_servers())
                .flags("admin noscript loading stale")
                .usage("client-id [TIMEOUT | ERROR]")
                .about("connection", "5.0.0", "Wakes a blocked client"),
            serve("client|getredir", 2, &at_once(getredir))
                .flags("noscript loading stale")
                .about("connection", "6.0.0", "Returns the client ID that receives invalidations"),
            serve("client|setinfo", 4, &at_once(setinfo).stateful())
                .flags("noscript loading stale")
                .tips("request_policy:all_nodes response_policy:all_succeeded")
                .usage("<LIB-NAME libname | LIB-VER libver>")
                .about("connection", "7.2.0", "Records the client library's name or version"),
            serve("client|no-touch", 3, &at_once(no_touch).stateful())
                .flags("noscript loading stale")
                .usage("<ON | OFF>")
                .about("connection", "7.2.0", "Stops the connection from updating LRU and LFU data"),
        ]),
];

const NOT_TRACKING: Error = Error::new(
    "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
);

fn id(Call { session, out, .. }: Call<'_>) -> Answer {
    out.int(i64::try_from(session.client.id).unwrap_or(i64::MAX));
    DONE
}

fn getname(Call { session, out, .. }: Call<'_>) -> Answer {
    match session.client.name() {
        name if name.is_empty() => out.null(),
        name => out.bulk(&name),
    }
    DONE
}

fn setname(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    check_name(args[2], "Client names")?;
    session.set_name(args[2], context.port)?;
    out.ok();
    DONE
}

fn setinfo(Call { session, args, out, .. }: Call<'_>) -> Answer {
    let attribute = String::from_utf8_lossy(args[2]);
    let value = args[3].to_vec();
    if args[2].eq_ignore_ascii_case(b"lib-name") {
        check_name(args[3], &attribute)?;
        session.client.update(|profile| profile.lib_name = value);
    } else if args[2].eq_ignore_ascii_case(b"lib-ver") {
        check_name(args[3], &attribute)?;
        session.client.update(|profile| profile.lib_ver = value);
    } else {
        return Err(Error::quoting("ERR Unrecognized option '", args[2], "'"));
    }
    out.ok();
    DONE
}

/// CLIENT INFO. The connection notes its last command only at the end of a turn, but this one must be shown.
fn info(Call { session, command, out, .. }: Call<'_>) -> Answer {
    session.client.record_command(command.name);
    out.verbatim("txt", format!("{}\n", session.client.describe(clock::now())).as_bytes());
    DONE
}

fn no_evict(Call { session, args, out, .. }: Call<'_>) -> Answer {
    session.client.no_evict.set(on_or_off(args[2])?);
    out.ok();
    DONE
}

fn no_touch(Call { session, args, out, .. }: Call<'_>) -> Answer {
    session.client.no_touch.set(on_or_off(args[2])?);
    out.ok();
    DONE
}

fn reply(Call { session, args, out, .. }: Call<'_>) -> Answer {
    let mode = args[2];
    if mode.eq_ignore_ascii_case(b"on") {
        session.replies = Replies::On;
        session.muted = false;
        out.ok();
    } else if mode.eq_ignore_ascii_case(b"off") {
        session.replies = Replies::Off;
        session.muted = true;
    } else if mode.eq_ignore_ascii_case(b"skip") {
        if session.replies == Replies::On {
            session.replies = Replies::SkipNext;
        }
        session.muted = true;
    } else {
        return Err(Error::SYNTAX);
    }
    DONE
}

fn getredir(Call { session, out, .. }: Call<'_>) -> Answer {
    out.int(redirect(session.client.tracked.wishes().as_ref()));
    DONE
}

fn trackinginfo(Call { session, out, .. }: Call<'_>) -> Answer {
    let wishes = session.client.tracked.wishes();
    let is_on = wishes.is_some();
    let redirect = redirect(wishes.as_ref());
    let Wishes { broadcast, opt_in, opt_out, no_loop, is_broken, prefixes, .. } = wishes.unwrap_or_default();
    let flags = [
        (is_on, "on"),
        (!is_on, "off"),
        (broadcast, "bcast"),
        (opt_in, "optin"),
        (opt_out, "optout"),
        (opt_in && session.caching != Caching::Unset, "caching-yes"),
        (opt_out && session.caching != Caching::Unset, "caching-no"),
        (no_loop, "noloop"),
        (is_broken, "broken_redirect"),
    ];
    let flags: Vec<&str> = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect();
    out.map(3);
    out.bulk(b"flags");
    out.set(flags.len());
    flags.iter().for_each(|flag| out.bulk(flag.as_bytes()));
    out.bulk(b"redirect");
    out.int(redirect);
    out.bulk(b"prefixes");
    out.array(prefixes.len());
    prefixes.iter().for_each(|prefix| out.bulk(prefix));
    DONE
}

fn tracking(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let mut wishes = Wishes::default();
    let mut prefixes = Vec::new();
    let mut options = &args[3..];
    while let [option, rest @ ..] = options {
        options = rest;
        match (option.to_ascii_lowercase().as_slice(), rest) {
            (b"bcast", _) => wishes.broadcast = true,
            (b"optin", _) => wishes.opt_in = true,
            (b"optout", _) => wishes.opt_out = true,
            (b"noloop", _) => wishes.no_loop = true,
            (b"prefix", [prefix, rest @ ..]) => {
                prefixes.push(prefix.to_vec());
                options = rest;
            }
            (b"redirect", [id, rest @ ..]) => {
                let id = u64::try_from(integer(id)?).unwrap_or(0);
                wishes.redirect = Some(tracking::receiver(context, id)?);
                options = rest;
            }
            _ => return Err(Error::SYNTAX),
        }
    }
    session.interrupt_tracking();
    if !on_or_off(args[2])? {
        context.port.tracking.stop(&session.client);
        session.caching = Caching::Unset;
        out.ok();
        return DONE;
    }
    wishes.prefixes = prefixes.into();
    check_wishes(&wishes)?;
    tracking::start(context, &session.client, wishes, out)
}

fn check_wishes(wishes: &Wishes) -> Outcome {
    if !wishes.prefixes.is_empty() && !wishes.broadcast {
        return Err(Error::new("ERR PREFIX option requires BCAST mode to be enabled"));
    }
    if wishes.opt_in && wishes.opt_out {
        return Err(Error::new("ERR You can't specify both OPTIN mode and OPTOUT mode"));
    }
    if wishes.broadcast && (wishes.opt_in || wishes.opt_out) {
        return Err(Error::new("ERR OPTIN and OPTOUT are not compatible with BCAST"));
    }
    check_prefixes(wishes.prefixes.iter())?;
    match overlap(&wishes.prefixes, &wishes.prefixes) {
        Some((one, other)) => Err(overlapping(one, "another provided prefix", other)),
        None => Ok(()),
    }
}

fn caching(Call { session, args, out, .. }: Call<'_>) -> Answer {
    let wishes = session.client.tracked.wishes().ok_or(NOT_TRACKING)?;
    match args[2].to_ascii_lowercase().as_slice() {
        b"yes" if wishes.opt_in => {}
        b"no" if wishes.opt_out => {}
        b"yes" => {
            return Err(Error::new(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ));
        }
        b"no" => {
            return Err(Error::new(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ));
        }
        _ => return Err(Error::SYNTAX),
    }
    session.caching = Caching::ThisRequest;
    out.ok();
    DONE
}

fn on_or_off(text: &[u8]) -> Result<bool, Error> {
    if text.eq_ignore_ascii_case(b"on") {
        Ok(true)
    } else if text.eq_ignore_ascii_case(b"off") {
        Ok(false)
    } else {
        Err(Error::SYNTAX)
    }
}

/// Checks a name. CLIENT LIST shows names, so they must be printable and have no spaces.
pub(crate) fn check_name(name: &[u8], what: &str) -> Outcome {
    const NAME_BYTES: usize = 16 << 10;
    if name.len() > NAME_BYTES {
        return Err(Error::owned(format!("ERR {what} cannot be longer than {NAME_BYTES} bytes.")));
    }
    if name.iter().all(|byte| (b'!'..=b'~').contains(byte)) {
        return Ok(());
    }
    Err(Error::owned(format!("ERR {what} cannot contain spaces, newlines or special characters.")))
}
