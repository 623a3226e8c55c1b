//! DEBUG: subcommands for test suites.

use crate::command::admin::persistence;
use crate::command::handlers::{Handlers, handle};
use kvorum_config::{RewriteScope, parse_bytes};
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, integer, reply};
use kvorum_connection::port::pause::{Held, Holder};
use kvorum_keyspace::{Error, Sink};
use kvorum_resp::Protocol;
use std::time::Duration;
use tracing::info;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("debug|sleep", sleep).on_standalone_leader(),
    handle("debug|set-active-expire", set_active_expire).on_standalone_leader(),
    handle("debug|reload", persistence::reload).on_standalone_leader(),
    handle("debug|loadaof", persistence::save).on_standalone_leader(),
    handle("debug|config-rewrite-force-all", rewrite).on_standalone_leader(),
    handle("debug|error", error),
    handle("debug|log", log).on_standalone_leader(),
    handle("debug|protocol", protocol),
    handle("debug|quicklist-packed-threshold", packed_threshold),
];

/// DEBUG SLEEP: stops the whole port, as in Redis, where the only thread sleeps.
fn sleep(Call { args, context, .. }: Call<'_>) -> Answer {
    let seconds = std::str::from_utf8(args[2]).ok().and_then(|text| text.parse().ok()).unwrap_or(0.0);
    let duration = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    context.port.pause.close(Holder::Sleep, Held::Requests, duration);
    let slept = async move {
        tokio::time::sleep(duration).await;
        reply(|out| out.ok())
    };
    DeferredReply { is_busy: true, delays_exec: true, ..DeferredReply::new(slept) }.answer()
}

fn set_active_expire(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let replica = context.replica.ok_or(Error::new("CLUSTERDOWN The cluster is down"))?;
    // Like C's atoi, which reads text that is not a number as 0.
    replica.admin().set_active_expire(integer(args[2]).is_ok_and(|number| number != 0));
    out.ok();
    DONE
}

/// Redis's tests of lists send this before they begin.
fn packed_threshold(Call { args, out, .. }: Call<'_>) -> Answer {
    const MOST_BYTES: u64 = (1 << 32) - (1 << 20);
    if !parse_bytes(&String::from_utf8_lossy(args[2])).is_ok_and(|bytes| bytes <= MOST_BYTES) {
        return Err(Error::new("ERR argument must be a memory value bigger than 1 and smaller than 4gb"));
    }
    out.ok();
    DONE
}

fn rewrite(Call { context, out, .. }: Call<'_>) -> Answer {
    crate::command::admin::config::parameters::rewrite(context, RewriteScope::Everything)?;
    out.ok();
    DONE
}

fn error(Call { args, .. }: Call<'_>) -> Answer {
    Err(Error::owned(args[2]))
}

fn log(Call { args, out, .. }: Call<'_>) -> Answer {
    info!(message = %String::from_utf8_lossy(args[2]), "DEBUG LOG");
    out.ok();
    DONE
}

/// DEBUG PROTOCOL: a reply of each type, for testing clients.
fn protocol(Call { args, out, .. }: Call<'_>) -> Answer {
    #[expect(clippy::approx_constant, reason = "what Redis answers")]
    const DOUBLE: f64 = 3.141;
    const BIG_NUMBER: &str = "1234567999999999999999999999999999999";
    let resp3 = out.protocol() == Protocol::Resp3;
    match args[2].to_ascii_lowercase().as_slice() {
        b"string" => out.bulk(b"Hello World"),
        b"integer" => out.int(12345),
        b"double" => out.double(DOUBLE),
        b"bignum" if resp3 => out.encoded(format!("({BIG_NUMBER}\r\n").as_bytes()),
        b"bignum" => out.bulk(BIG_NUMBER.as_bytes()),
        b"null" => out.null(),
        b"array" => {
            out.array(3);
            (0..3).for_each(|n| out.int(n));
        }
        b"set" => {
            out.set(3);
            (0..3).for_each(|n| out.int(n));
        }
        b"map" => {
            out.map(3);
            for n in 0..3 {
                out.int(n);
                out.boolean(n == 1);
            }
        }
        b"attrib" => {
            let attribute: &[u8] =
                if resp3 { b"|1\r\n$14\r\nkey-popularity\r\n*2\r\n$7\r\nkey:123\r\n:90\r\n" } else { b"" };
            out.encoded(&[attribute, b"$39\r\nSome real reply following the attribute\r\n"].concat());
        }
        b"push" if resp3 => {
            out.encoded(b"$40\r\nSome real reply following the push reply\r\n>2\r\n$16\r\nserver-cpu-usage\r\n:42\r\n");
        }
        b"push" => return Err(Error::new("ERR RESP2 is not supported by this command")),
        b"verbatim" => out.verbatim("txt", b"This is a verbatim\nstring"),
        b"true" => out.boolean(true),
        b"false" => out.boolean(false),
        _ => {
            return Err(Error::new(
                "ERR Wrong protocol type name. Please use one of the following: \
                 string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
            ));
        }
    }
    DONE
}
