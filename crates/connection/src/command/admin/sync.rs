//! SYNC and REPLCONF, as far as `redis-cli --rdb` and `kvorum export` use them: the data of the shard as an RDB file. No stream of commands
//! follows, so a replica of Redis is refused.

use crate::command::endpoint::require_standalone;
use crate::command::{AT_ONCE, Answer, Call, DONE, IN_ORDER, by_server, integer, serve};
use bytes::Bytes;
use futures::stream::BoxStream;
use kvorum_keyspace::{Command, DatabaseUse, Error, Outcome, Sink};
use std::io;
use std::time::Duration;
use tokio::sync::oneshot;

pub(in crate::command) static COMMANDS: &[Command] = &[
    serve("sync", 1, &by_server(IN_ORDER).or_else(sync_without_data))
        .using_databases(DatabaseUse::All)
        .flags("admin noscript no_async_loading no_multi audited")
        .about("server", "1.0.0", "Sends the shard's data as an RDB file, and closes the connection"),
    serve("replconf", -1, &by_server(AT_ONCE).or_else(set_options))
        .flags("admin noscript loading stale allow_busy")
        .internal()
        .about("server", "3.0.0", "Sets options for SYNC"),
];

const NO_REPLICA: Error = Error::new(
    "ERR Redis cannot replicate from Kvorum; use `redis-cli --rdb` or `kvorum export` to copy the data",
);

/// The options of a connection's SYNC.
#[derive(Clone, Copy, Debug, Default)]
pub struct Export {
    /// A mark ends the file. Otherwise its length comes first, for which it is made twice.
    pub has_mark: bool,
    pub only_functions: bool,
    is_replica: bool,
}

/// A client that takes no piece of the reply to SYNC for this long is disconnected, because the copy costs memory.
pub const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reply to SYNC. Nothing is copied until it is polled.
pub type Pieces = BoxStream<'static, io::Result<Bytes>>;

/// A pause of epochs for an export. It takes the confirmation of its end, and dropping it resumes them too.
pub struct ExportCut(pub oneshot::Sender<oneshot::Sender<()>>);

fn sync_without_data(call: Call<'_>) -> Answer {
    call.session.export.check()?;
    require_standalone(&call)?;
    Err(Error::new("ERR SYNC is not available through a proxy: connect to a server"))
}

/// The options of REPLCONF that concern SYNC.
pub fn set_options(Call { session, args, out, .. }: Call<'_>) -> Answer {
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

impl Export {
    /// Rejects the SYNC of a Redis that wants to replicate.
    pub fn check(self) -> Outcome {
        if self.is_replica { Err(NO_REPLICA) } else { Ok(()) }
    }

    /// The options as another server receives them.
    pub fn to_bits(self) -> u32 {
        u32::from(self.has_mark) | u32::from(self.only_functions) << 1
    }

    pub fn from_bits(bits: u32) -> Export {
        Export { has_mark: bits & 1 != 0, only_functions: bits & 2 != 0, ..Export::default() }
    }
}
