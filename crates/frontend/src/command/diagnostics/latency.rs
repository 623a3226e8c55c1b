//! LATENCY: events that took longer than `latency-monitor-threshold`, and how long commands take.

use crate::command::endpoint::leaders;
use crate::command::endpoint::servers::{Broadcast, Ports};
use crate::command::handlers::{Handlers, handle};
use kvorum_connection::command::{Answer, Call, DONE, table};
use kvorum_connection::port::PortContext;
use kvorum_connection::stats::clock::wall_time;
use kvorum_connection::stats::latency::{COMMAND, FAST_COMMAND, WAL_SYNC};
use kvorum_keyspace::{Command, Error, Sink};
use kvorum_resp::client::Reply;
use kvorum_resp::{Protocol, RespSink};
use std::collections::BTreeMap;
use std::fmt::Write;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("latency|doctor", doctor).at_endpoint(leaders::reports),
    handle("latency|graph", graph).on_standalone_leader(),
    handle("latency|histogram", histogram).in_parts(
        Ports::EndpointAndLeaders,
        histogram_part,
        merged_histogram,
    ),
    handle("latency|history", history).at_endpoint(leaders::spike_history),
    handle("latency|latest", latest).at_endpoint(leaders::latest_spikes),
    handle("latency|reset", reset).at_endpoint(leaders::maximum),
];

fn latest(Call { context, out, .. }: Call<'_>) -> Answer {
    let all = context.port.latency.all();
    out.array(all.len());
    for (event, series) in all {
        let (at_s, took_ms) = series.latest().map_or((0, 0), |last| (last.at_s, last.took_ms));
        out.array(4);
        out.bulk(event.as_bytes());
        [at_s, took_ms, series.worst_ms].into_iter().for_each(|value| out.int(value.cast_signed()));
    }
    DONE
}

fn history(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let series = context.port.latency.series(args[2]).map(|(_, series)| series).unwrap_or_default();
    out.array(series.samples().len());
    for sample in series.samples() {
        out.array(2);
        out.int(sample.at_s.cast_signed());
        out.int(sample.took_ms.cast_signed());
    }
    DONE
}

fn graph(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let Some((event, series)) = context.port.latency.series(args[2]) else {
        return Err(Error::quoting("ERR No samples available for event '", args[2], "'"));
    };
    out.verbatim("txt", series.graph(event, wall_time().as_secs()).as_bytes());
    DONE
}

fn reset(Call { args, context, out, .. }: Call<'_>) -> Answer {
    out.count(context.port.latency.reset(&args[2..]));
    DONE
}

fn doctor(Call { context, out, .. }: Call<'_>) -> Answer {
    out.verbatim("txt", report(context).as_bytes());
    DONE
}

/// LATENCY HISTOGRAM; a command with subcommands includes them.
fn histogram(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let names = &args[2..];
    let found = names.iter().filter_map(|name| table().find(name));
    let rows: Vec<&Command> = found.flat_map(|row| std::iter::once(row).chain(row.subcommands)).collect();
    let wanted = |name: &str| names.is_empty() || rows.iter().any(|row| row.name == name);
    let shown: Vec<_> = context
        .port
        .stats
        .latencies()
        .filter(|(name, distribution)| wanted(name) && distribution.total() > 0)
        .collect();
    out.map(shown.len());
    for (name, distribution) in shown {
        write_histogram(name.as_bytes(), distribution.total(), &distribution.doubling_us(), out);
    }
    DONE
}

/// `buckets` has upper bounds in microseconds, and cumulative counts.
fn write_histogram(name: &[u8], calls: u64, buckets: &[(u64, u64)], out: &mut RespSink) {
    out.bulk(name);
    out.map(2);
    out.bulk(b"calls");
    out.int(calls.cast_signed());
    out.bulk(b"histogram_usec");
    out.map(buckets.len());
    for (us, calls) in buckets {
        out.int(us.cast_signed());
        out.int(calls.cast_signed());
    }
}

fn histogram_part(call: Call<'_>) -> Answer {
    call.out.set_protocol(Protocol::Resp2);
    histogram(call)
}

/// Adds the commands that endpoints and proxies answer themselves to those of the leaders.
fn merged_histogram(call: Call<'_>) -> Answer {
    Broadcast::new(&call).read(|replies, out| {
        let mut commands: BTreeMap<Vec<u8>, BTreeMap<u64, u64>> = BTreeMap::new();
        for reply in replies.into_iter().filter_map(|mut reply| Reply::decode_trusted(&mut reply)) {
            for command in reply.elements().as_chunks::<2>().0 {
                let buckets = commands.entry(command[0].bytes().to_vec()).or_default();
                let mut before = 0;
                for bucket in command[1].element(3).elements().as_chunks::<2>().0 {
                    let calls: u64 = bucket[1].integer().unwrap_or(before);
                    *buckets.entry(bucket[0].integer().unwrap_or(0)).or_default() +=
                        calls.saturating_sub(before);
                    before = calls;
                }
            }
        }
        out.map(commands.len());
        for (name, buckets) in commands {
            let mut total = 0;
            let mut cumulative = Vec::new();
            for (us, calls) in buckets {
                total += calls;
                cumulative.push((us, total));
            }
            write_histogram(&name, total, &cumulative, out);
        }
    })
}

/// The reply to LATENCY DOCTOR.
fn report(context: PortContext<'_>) -> String {
    let settings = &context.port.settings;
    let threshold = settings.latency_threshold();
    let all = context.port.latency.all();
    if all.is_empty() && threshold.is_none() {
        return "Latency monitoring is off. To record spikes, run CONFIG SET latency-monitor-threshold \
                <milliseconds>.\n"
            .to_owned();
    }
    if all.is_empty() {
        return "No latency spikes have been recorded.\n".to_owned();
    }
    let mut report = "Latency spikes by event:\n\n".to_owned();
    let now_s = wall_time().as_secs();
    let mut advice = Vec::new();
    for (n, (event, series)) in (1..).zip(&all) {
        let summary = series.summary(now_s);
        let line = writeln!(
            report,
            "{n}. {event}: count {}, mean {} ms, mean deviation {} ms, mean interval {:.2} s, maximum {} ms.",
            summary.count, summary.average_ms, summary.deviation_ms, summary.period_s, series.worst_ms
        );
        line.expect("a String takes everything");
        match *event {
            COMMAND => {
                let slower_than_us = settings.slowlog_log_slower_than.get();
                let threshold_us = threshold.map_or(0, |threshold| threshold.as_micros().cast_signed());
                if slower_than_us < 0 || i128::from(slower_than_us) > threshold_us {
                    advice.push(format!(
                        "- The slow log misses some of these commands. Run 'CONFIG SET \
                         slowlog-log-slower-than {threshold_us}'."
                    ));
                }
                advice.push(
                    "- Find the slow commands with SLOWLOG GET. Use SCAN instead of KEYS, read ranges \
                     instead of whole collections, and delete large values with UNLINK."
                        .to_owned(),
                );
            }
            FAST_COMMAND => advice.push(
                "- Normally fast commands were slow, which suggests CPU starvation. Check the machine's \
                 load, the container's CPU limit and other workloads on the host."
                    .to_owned(),
            ),
            WAL_SYNC => advice.push(
                "- WAL fsync is slow, and writes wait for it on a majority of replicas. Use dedicated local \
                 SSDs, and compare kvorum_wal_sync_duration_seconds across servers."
                    .to_owned(),
            ),
            _ => {}
        }
    }
    if !advice.is_empty() {
        write!(report, "\nRecommendations:\n\n{}\n", advice.join("\n")).expect("a String takes everything");
    }
    report
}
