//! SYNC and REPLCONF, as far as `redis-cli --rdb` and `kvorum export` use them: the data of the shard as an RDB file. No stream of commands
//! follows, so a replica of Redis is refused.

use crate::command::{Answer, Call, DONE, Next, at_once, in_order, integer, serve};
use kvorum_keyspace::{Command, Error, Sink};
use kvorum_node::{CopyError, CopyStream, Shard};
use std::io::{self, Write};

pub(in crate::command) static COMMANDS: &[Command] = &[
    serve("sync", 1, &in_order(sync)).flags("admin noscript no_async_loading no_multi audited").about(
        "server",
        "1.0.0",
        "Sends the shard's data as an RDB file, and closes the connection",
    ),
    serve("replconf", -1, &at_once(replconf))
        .flags("admin noscript loading stale allow_busy")
        .internal()
        .about("server", "3.0.0", "Sets options for SYNC"),
];

const NO_REPLICA: Error = Error::new(
    "ERR Redis cannot replicate from Kvorum; use `redis-cli --rdb` or `kvorum export` to copy the data",
);

/// Copies of several shards could lack the keys that are on their way, or have them twice.
const MOVING: Error = Error::new(
    "ERR slot migration in progress on this shard: wait with `kvorum cluster moves --wait`, or use `kvorum \
     backup`",
);

/// The options of a connection's SYNC.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Export {
    /// SYNC has run: the file follows the last reply.
    pub(crate) is_due: bool,
    /// A mark ends the file. Otherwise its length comes first, for which it is made twice.
    has_mark: bool,
    only_functions: bool,
    is_replica: bool,
}

fn replconf(call: Call<'_>) -> Answer {
    if let [_, option, step] = *call.args
        && option.eq_ignore_ascii_case(b"cut")
    {
        return super::export_cut::step(call, step);
    }
    let Call { session, args, out, .. } = call;
    let (options, []) = args[1..].as_chunks::<2>() else { return Err(Error::SYNTAX) };
    for [option, value] in options {
        match option.to_ascii_lowercase().as_slice() {
            b"capa" => session.export.has_mark |= value.eq_ignore_ascii_case(b"eof"),
            b"listening-port" | b"ip-address" => session.export.is_replica = true,
            b"rdb-only" if (0..=1).contains(&integer(value)?) => {}
            b"rdb-only" => return Err(Error::new("ERR value is out of range, value must between 0 and 1")),
            b"rdb-filter-only" if value.eq_ignore_ascii_case(b"functions") => {
                session.export.only_functions = true
            }
            b"rdb-filter-only" => {
                return Err(Error::quoting("ERR Unsupported rdb-filter-only option: ", value, ""));
            }
            _ => return Err(Error::quoting("ERR Unrecognized REPLCONF option: ", option, "")),
        }
    }
    out.ok();
    DONE
}

fn sync(call: Call<'_>) -> Answer {
    if call.session.export.is_replica {
        return Err(NO_REPLICA);
    }
    call.session.role.check_sync(&call)?;
    let Call { session, context, .. } = call;
    let view = context.replica.map(|replica| replica.view());
    let shard = view.and_then(|view| Some((context.shown_shard(&view.topology)?.id, view)));
    let (id, view) = shard.ok_or(Error::new("ERR this port has no replica"))?;
    if view.topology.moves.queue.iter().any(|it| it.transfer.concerns(id)) {
        return Err(MOVING);
    }
    session.export.is_due = true;
    Ok(Next::Close)
}

impl Export {
    /// The options as another server receives them.
    pub(crate) fn to_bits(self) -> u32 {
        u32::from(self.has_mark) | u32::from(self.only_functions) << 1
    }

    pub(crate) fn from_bits(bits: u32) -> Export {
        Export { has_mark: bits & 1 != 0, only_functions: bits & 2 != 0, ..Export::default() }
    }

    /// The reply to SYNC.
    pub(crate) async fn reply(self, shard: &Shard) -> Result<CopyStream, CopyError> {
        let mark = crate::port::random_hex();
        let copy = shard.copy(|machine, host| {
            let start =
                || machine.keyspace().rdb_file(machine.clock_ms(), !self.only_functions, Some(host.clone()));
            let file = start();
            let measured = (!self.has_mark).then(start);
            move |out: &mut dyn Write| {
                let Some(measured) = measured else {
                    write!(out, "$EOF:{mark}\r\n")?;
                    file.write(out)?;
                    return out.write_all(mark.as_bytes());
                };
                let mut length = Length(0);
                measured.write(&mut length)?;
                write!(out, "${}\r\n", length.0)?;
                file.write(out)
            }
        });
        copy.await
    }
}

/// Counts bytes.
struct Length(u64);

impl Write for Length {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
