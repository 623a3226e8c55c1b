//! LATENCY: events that took longer than `latency-monitor-threshold`, and how long commands take.

use super::{Answer, Call, DONE, help, in_order, serve, table};
use crate::port::PortContext;
use crate::stats::clock::wall_time;
use crate::stats::latency::{COMMAND, FAST_COMMAND, WAL_SYNC};
use kvorum_keyspace::{Command, Error, Run, Sink};
use std::fmt::Write;

pub(super) static COMMANDS: &[Command] = &[Command::new("latency", -2, Run::Container)
    .about("server", "2.8.13", "Events that took long")
    .subcommands(&[
        serve("latency|doctor", 2, &in_order(doctor))
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .about("server", "2.8.13", "Explains the events"),
        serve("latency|graph", 3, &in_order(graph))
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .usage("event")
            .about("server", "2.8.13", "Draws the events of a kind"),
        serve("latency|histogram", -2, &in_order(histogram))
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .usage("[command [command ...]]")
            .about("server", "7.0.0", "Distribution of the latency of commands"),
        serve("latency|history", 3, &in_order(history))
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .usage("event")
            .about("server", "2.8.13", "Lists the events of a kind"),
        serve("latency|latest", 2, &in_order(latest))
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .about("server", "2.8.13", "Newest event of each kind"),
        serve("latency|reset", -2, &in_order(reset))
            .flags("admin noscript loading stale")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .usage("[event [event ...]]")
            .about("server", "2.8.13", "Removes events"),
        serve("latency|help", 2, &in_order(help)).flags("loading stale").about(
            "server",
            "2.8.13",
            "Describes the subcommands",
        ),
    ])];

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
        out.bulk(name.as_bytes());
        out.map(2);
        out.bulk(b"calls");
        out.int(distribution.total().cast_signed());
        out.bulk(b"histogram_usec");
        let buckets = distribution.doubling_us();
        out.map(buckets.len());
        for (us, calls) in buckets {
            out.int(us.cast_signed());
            out.int(calls.cast_signed());
        }
    }
    DONE
}

/// LATENCY DOCTOR. The first lines are Redis's; the advice is about this server.
fn report(context: PortContext<'_>) -> String {
    let settings = &context.port.settings;
    let threshold = settings.latency_threshold();
    let all = context.port.latency.all();
    if all.is_empty() && threshold.is_none() {
        return "I'm sorry, Dave, I can't do that. Latency monitoring is disabled in this Redis instance. You may use \
                \"CONFIG SET latency-monitor-threshold <milliseconds>.\" in order to enable it. If we weren't in a deep \
                space mission I'd suggest to take a look at https://redis.io/topics/latency-monitor.\n"
            .to_owned();
    }
    if all.is_empty() {
        return "Dave, no latency spike was observed during the lifetime of this Redis instance, not in the slightest bit. \
                I honestly think you ought to sit down calmly, take a stress pill, and think things over.\n"
            .to_owned();
    }
    let mut report = "Dave, I have observed latency spikes in this Redis instance. You don't mind talking about it, do you \
                      Dave?\n\n"
        .to_owned();
    let now_s = wall_time().as_secs();
    let mut advice = Vec::new();
    for (n, (event, series)) in (1..).zip(&all) {
        let summary = series.summary(now_s);
        let line = writeln!(
            report,
            "{n}. {event}: {} latency spikes (average {}ms, mean deviation {}ms, period {:.2} sec). Worst all time event \
             {}ms.",
            summary.count, summary.average_ms, summary.deviation_ms, summary.period_s, series.worst_ms
        );
        line.expect("a String takes everything");
        match *event {
            COMMAND => {
                let slower_than_us = settings.slowlog_log_slower_than.get();
                let threshold_us = threshold.map_or(0, |threshold| threshold.as_micros().cast_signed());
                if slower_than_us < 0 || i128::from(slower_than_us) > threshold_us {
                    advice.push(format!(
                        "- The slow log does not show all of these commands. Use 'CONFIG SET slowlog-log-slower-than \
                         {threshold_us}'."
                    ));
                }
                advice.push(
                    "- SLOWLOG GET says which commands take long. Split them: SCAN instead of KEYS, ranges instead of whole \
                     collections, UNLINK for large values."
                        .to_owned(),
                );
            }
            FAST_COMMAND => advice.push(
                "- Commands that take microseconds took milliseconds: the machine does not give this process the CPU \
                 when it wants it. Look at its load, at limits of its container, and at neighbours on the same host."
                    .to_owned(),
            ),
            WAL_SYNC => advice.push(
                "- The disk takes long to sync the log, and every write waits for it on a majority of servers. Use local SSDs, \
                 keep other writers off that disk, and compare servers by kvorum_wal_sync_duration_seconds."
                    .to_owned(),
            ),
            _ => {}
        }
    }
    if !advice.is_empty() {
        write!(report, "\nI have a few advices for you:\n\n{}\n", advice.join("\n"))
            .expect("a String takes everything");
    }
    report
}
