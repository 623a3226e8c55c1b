//! SHUTDOWN.

use crate::command::endpoint::leaders;
use crate::command::handlers::{Handlers, handle};
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, reply};
use kvorum_keyspace::{Error, Sink};
use tracing::info;

pub(in crate::command) static HANDLERS: &[Handlers] =
    &[handle("shutdown", shutdown).at_endpoint(leaders::shutdown)];

/// SHUTDOWN stops the whole process cleanly, like SIGTERM. Everything
/// acknowledged is in the log, so the options about saving and waiting change nothing.
fn shutdown(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let (mut save, mut nosave, mut abort) = (false, false, false);
    for option in &args[1..] {
        match option.to_ascii_lowercase().as_slice() {
            b"save" => save = true,
            b"nosave" => nosave = true,
            b"abort" => abort = true,
            b"now" | b"force" => {}
            _ => return Err(Error::SYNTAX),
        }
    }
    if save && nosave || abort && args.len() > 2 {
        return Err(Error::SYNTAX);
    }
    if !abort {
        info!("shutdown requested by a client");
        context.port.server.control.ask(args.iter().any(|option| option.eq_ignore_ascii_case(b"now")));
        let control = context.port.server.control.clone();
        // Only a client that cancels the shutdown causes a reply. Otherwise the connection closes with the port.
        let withdrawn = async move {
            control.withdrawn().await;
            reply(|out| out.error(b"ERR Errors trying to SHUTDOWN. Check logs."))
        };
        return DeferredReply { ends_with_client: true, is_last: true, ..DeferredReply::new(withdrawn) }
            .answer();
    }
    if !context.port.server.control.withdraw() {
        return Err(Error::new("ERR No shutdown in progress."));
    }
    out.ok();
    DONE
}
