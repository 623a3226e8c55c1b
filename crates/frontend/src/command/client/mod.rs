//! The subcommands of CLIENT that concern other clients: LIST, KILL, UNBLOCK, PAUSE and UNPAUSE.

pub(crate) mod client_list;

use super::endpoint::servers::{self, Ports};
use crate::command::handlers::{Handlers, handle};
use client_list::{kill, list, unblock};
use kvorum_connection::command::{Answer, Call, DONE, integer};
use kvorum_connection::port::pause::{Held, Holder};
use kvorum_connection::stats::clock::wall_time;
use kvorum_keyspace::{Error, Sink};
use std::time::Duration;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("client|unpause", unpause).on_servers(Ports::All, servers::standalone_only),
    handle("client|kill", kill).at_endpoint(kill),
    handle("client|list", list).at_endpoint(list),
    handle("client|pause", pause).on_servers(Ports::EndpointAndLeaders, servers::standalone_only),
    handle("client|unblock", unblock).at_endpoint(unblock),
];

fn unpause(Call { context, out, .. }: Call<'_>) -> Answer {
    context.port.pause.open(Holder::Pause);
    out.ok();
    DONE
}

fn pause(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let what = match args.get(3) {
        None => Held::Commands,
        Some(_) if args.len() > 4 => return Err(Error::unknown_subcommand_or_arity("client", args[1])),
        Some(mode) if mode.eq_ignore_ascii_case(b"write") => Held::Writes,
        Some(mode) if mode.eq_ignore_ascii_case(b"all") => Held::Commands,
        Some(_) => return Err(Error::new("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let millis = integer(args[2]).map_err(|_| Error::new("ERR timeout is not an integer or out of range"))?;
    let millis = u64::try_from(millis).map_err(|_| Error::new("ERR timeout is negative"))?;
    let now_ms = u64::try_from(wall_time().as_millis()).unwrap_or(u64::MAX);
    if millis > i64::MAX.unsigned_abs().saturating_sub(now_ms) {
        return Err(Error::new("ERR timeout is out of range"));
    }
    context.port.pause.close(Holder::Pause, what, Duration::from_millis(millis));
    out.ok();
    DONE
}
