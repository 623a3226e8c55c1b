//! The commands with which a proxy makes its clients visible in the diagnostics. Proxies use them from level 4.
//!
//! - `KVORUM FOR id address name RUN|CHECK ...` is `KVORUM RUN` or `KVORUM CHECK` with a `Claim`.
//! - `KVORUM FOR id address name AUTH user password` is AUTH with a claim.
//! - `KVORUM REPORT json` adds a [`ProxyReport`](crate::stats::report::ProxyReport) to the endpoint's counters.
//! - `KVORUM CLIENTS json` replaces the proxy's last [`ClientReport`](crate::client::counts::ClientReport).
//!
//! They need no ACL permission themselves, and grant none.

use super::for_proxy::{FLAGS, NO_CLUSTER, check_attached};
use crate::client::Client;
use crate::client::claim::MAX_NAME_BYTES;
use crate::command::{Answer, Call, DONE, IN_ORDER, Next, by_server, in_order, serve};
use crate::executor::{Announcement, MonitorAudience};
use crate::port::Port;
use crate::stats::report::MAX_REPORT_BYTES;
use kvorum_keyspace::{Args, Command, Error, Sink};
use kvorum_resp::RespSink;

pub(super) const FOR: Command =
    serve("kvorum|for", -8, &by_server(IN_ORDER).or_else(|_| Err(NO_CLUSTER)).uncounted())
        .secret(|_, n| n > 5)
        .flags(FLAGS)
        .usage("id address name step arg [arg ...]")
        .about("connection", "7.4.0", "Names the proxy's client that a request is from");
pub(super) const REPORT: Command = serve("kvorum|report", 3, &in_order(report).uncounted())
    .flags(FLAGS)
    .usage("counts")
    .about("connection", "7.4.0", "Adds a proxy's commands and errors to the statistics");
pub(super) const CLIENTS: Command = serve("kvorum|clients", 3, &in_order(report_clients).uncounted())
    .flags(FLAGS)
    .usage("counts")
    .about("connection", "7.4.0", "Reports the numbers of a proxy's clients for INFO");

/// In a proxy: the words that precede RUN, CHECK or AUTH to name a client.
pub fn claim_prefix(client: &Client) -> Vec<Vec<u8>> {
    let mut name = client.name();
    name.truncate(MAX_NAME_BYTES);
    vec![b"KVORUM".into(), b"FOR".into(), client.id.to_string().into(), client.peer.to_string().into(), name]
}

/// Shows a command that has a claim. Without one, its proxy has shown it to its own monitors.
pub fn show_to_monitors(port: &Port, client: &Client, db: u16, command: &'static Command, args: Args<'_>) {
    let claim = client.claim().filter(|_| port.is_monitored());
    let monitors = claim.map(|claim| (MonitorAudience::PortAndEndpoints, claim.address));
    Announcement { tracker: None, monitors }.make(port, [(command, db, args)]);
}

/// Replies with an error that the connection does not count.
pub fn write_uncounted(error: &Error, out: &mut RespSink) -> Next {
    out.encoded(&[b"-", error.text(), b"\r\n"].concat());
    Next::Continue
}

fn report_clients(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    check_attached(session, context.port)?;
    let report = serde_json::from_slice(args[2]).map_err(|_| Error::new("ERR malformed report"))?;
    session.client.record_report(report);
    out.ok();
    DONE
}

fn report(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let port = context.port;
    check_attached(session, port)?;
    if args[2].len() > MAX_REPORT_BYTES {
        return Err(Error::new("ERR the report exceeds 1 MiB"));
    }
    let report = serde_json::from_slice(args[2]).map_err(|_| Error::new("ERR malformed report"))?;
    port.stats.add_report(&report, port.settings.latency_tracking.get());
    out.ok();
    DONE
}
