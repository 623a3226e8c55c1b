//! Runs the commands of the server that scripts call, such as INFO and PUBSUB, and passes their replies back as values.

use crate::command::role::session_of;
use futures::FutureExt;
use kvorum_connection::acl::Login;
use kvorum_connection::client::Clients;
use kvorum_connection::command::{self, Call, Next};
use kvorum_connection::port::OpenPort;
use kvorum_connection::port::server::ScriptCaller;
use kvorum_keyspace::{Args, Command, Error, Flags, Outcome, Sink};
use kvorum_resp::{Protocol, RespSink};
use std::net::{Ipv4Addr, SocketAddr};

const WAITS: Error = Error::new("ERR This Redis command is not allowed from script");

/// Runs a command for a client of its own, so that it changes no connection.
pub(crate) fn serve(
    open: &dyn OpenPort,
    caller: ScriptCaller,
    command: &'static Command,
    (db, args): (u16, Args<'_>),
    protocol: Protocol,
    script: &mut dyn Sink,
) -> Outcome {
    // A script cannot wait for other servers, so commands such as INFO describe its own shard.
    let endpoint = open.port().server.all_ports.endpoint();
    let is_immediate = command::endpoint::is_immediate(command) && !command.flags.has(Flags::BLOCKING);
    let endpoint = endpoint.filter(|_| caller.is_for_endpoint && is_immediate);
    let open = endpoint.as_deref().map_or(open, |endpoint| endpoint as &dyn OpenPort);
    let (port, replica) = (open.port(), open.backend());
    let nowhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let client = Clients::default().enter(nowhere, nowhere, -1);
    client.select(db);
    client.set_protocol(protocol);
    let (session, out) = (&mut session_of(client, port), &mut RespSink::new(protocol));
    session.client.set_login(Login { user: caller.user, proof: None });
    match command::run(Call { session, command, args, context: open.context(replica.as_deref()), out })? {
        Next::Continue => replay(out.bytes(), script).ok_or(WAITS),
        Next::Later(later) if later.is_optional => {
            script.ok();
            Ok(())
        }
        // WAIT and WAITAOF reply as if their timeout had expired.
        Next::Later(mut later) if later.can_be_unblocked() => {
            later.unblock(false);
            let write_reply = later.reply.now_or_never().ok_or(WAITS)?;
            write_reply(out);
            replay(out.bytes(), script).ok_or(WAITS)
        }
        Next::Close | Next::Later(_) | Next::Run(_) => Err(WAITS),
    }
}

/// Passes a reply that this server has encoded to a sink.
fn replay(mut bytes: &[u8], out: &mut dyn Sink) -> Option<()> {
    while let Some((&kind, rest)) = bytes.split_first() {
        let (line, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'\r')?);
        bytes = rest.get(2..)?;
        let text = String::from_utf8_lossy(line);
        match (kind, text.parse::<usize>()) {
            (b'+', _) => out.simple(&text),
            (b'-', _) => out.error(line),
            (b':', _) => out.int(text.parse().ok()?),
            (b',', _) => out.decimal(&text),
            (b'#', _) => out.boolean(text == "t"),
            (b'*', Ok(len)) => out.array(len),
            (b'%', Ok(len)) => out.map(len),
            (b'~', Ok(len)) => out.set(len),
            (b'$' | b'=', Ok(len)) => {
                let content = bytes.get(..len)?;
                match kind {
                    b'$' => out.bulk(content),
                    _ => out.verbatim(std::str::from_utf8(content.get(..3)?).ok()?, content.get(4..)?),
                }
                bytes = bytes.get(len + 2..)?;
            }
            (b'_' | b'$' | b'*', _) => out.null(),
            _ => return None,
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replayed_reply_is_encoded_as_before() {
        let reply = "*4\r\n%1\r\n+a\r\n:-7\r\n~2\r\n$3\r\nb\r\n\r\n_\r\n=6\r\ntxt:hi\r\n*3\r\n#t\r\n,1.5\r\n-ERR no\r\n";
        let mut out = RespSink::new(Protocol::Resp3);
        assert_eq!(replay(reply.as_bytes(), &mut out), Some(()));
        assert_eq!(String::from_utf8_lossy(out.bytes()), reply);
    }
}
