//! The jobs of `bench growth`.

use kvorum_testkit::Value;

/// A request, and the state whose size must not affect its cost. Each function gets that size first.
pub(super) struct Job {
    pub(super) name: &'static str,
    /// The smaller of the two sizes, and what it counts.
    pub(super) size: u64,
    pub(super) unit: &'static str,
    /// Commands that run first, on the measured connection.
    pub(super) setup: fn(u64) -> Vec<String>,
    /// Commands that stay blocked, each on its own connection.
    pub(super) blocked: fn(u64) -> Vec<&'static str>,
    /// Whether `maxmemory` is set to the size of the data.
    pub(super) evicts: bool,
    /// The request with this number.
    pub(super) request: fn(u64, u64) -> String,
    /// Operations per request.
    pub(super) operations: fn(u64) -> u64,
    /// Requests per pipeline.
    pub(super) depth: u64,
    pub(super) accepts: fn(&Value) -> bool,
}

const DAY_MS: u64 = 86_400_000;

const LABEL_QUERY: Job = Job {
    name: "TS.MGET of one series",
    size: 10_000,
    unit: "series",
    setup: |size| (0..size).map(|n| format!("TS.ADD s{n} 1 1 LABELS id {n} site {}", n % 2)).collect(),
    blocked: |_| Vec::new(),
    evicts: false,
    request: |size, n| format!("TS.MGET FILTER id={}", n % size),
    operations: |_| 1,
    depth: 1,
    accepts: has_items::<1>,
};

const LATE_SAMPLE: Job = Job {
    name: "Late TS.ADD into a closed bucket",
    size: 86_400,
    unit: "samples",
    setup: |size| [one_day(size), vec![format!("TS.ADD s {DAY_MS} 1")]].concat(),
    // A prime step spreads the samples over the day. Timestamps repeat, so that long rounds do not even out the sizes.
    request: |_, n| format!("TS.ADD s {} 1 ON_DUPLICATE SUM", n % 20_000 * 1_000_003 % DAY_MS),
    accepts: succeeds,
    ..LABEL_QUERY
};

pub(super) static JOBS: &[Job] = &[
    LABEL_QUERY,
    Job {
        name: "TS.MRANGE of one series",
        request: |size, n| format!("TS.MRANGE - + FILTER site=(0,1) id={}", n % size),
        ..LABEL_QUERY
    },
    Job {
        name: "TS.QUERYINDEX of one series",
        request: |size, n| format!("TS.QUERYINDEX id={}", n % size),
        ..LABEL_QUERY
    },
    Job {
        name: "TS.QUERYLABELS with two names",
        request: |_, _| "TS.QUERYLABELS LABELS".to_owned(),
        accepts: has_items::<2>,
        ..LABEL_QUERY
    },
    Job {
        name: "TS.QUERYLABELS with two values",
        request: |_, _| "TS.QUERYLABELS VALUES site".to_owned(),
        accepts: has_items::<2>,
        ..LABEL_QUERY
    },
    LATE_SAMPLE,
    Job { name: "Late TS.ADD into the open bucket", setup: one_day, ..LATE_SAMPLE },
    Job {
        name: "TS.GET LATEST",
        setup: one_day,
        request: |_, _| "TS.GET d LATEST".to_owned(),
        accepts: has_items::<2>,
        ..LATE_SAMPLE
    },
    Job {
        name: "FILTER_BY_TS with two distant times",
        request: |_, _| format!("TS.RANGE s - + FILTER_BY_TS 0 {DAY_MS}"),
        accepts: has_items::<2>,
        ..LATE_SAMPLE
    },
    Job {
        name: "TS.MADD of NaN under a twa rule, per sample",
        size: 4_000,
        setup: |_| with_rule("twa", 1000),
        request: |size, n| madd((n * size..(n + 1) * size).map(|second| (second * 1000, f64::NAN))),
        operations: |size| size,
        ..LATE_SAMPLE
    },
    Job {
        name: "Rejected TS.RANGE with EMPTY",
        size: 1_000_000_000,
        unit: "buckets",
        setup: |size| vec!["TS.ADD s 0 1".to_owned(), format!("TS.ADD s {size} 1")],
        request: |_, _| "TS.RANGE s - + AGGREGATION sum 1 EMPTY".to_owned(),
        accepts: |reply| reply.error().is_some_and(|text| text.contains("the reply exceeds")),
        ..LATE_SAMPLE
    },
    Job {
        name: "TS.INCRBY while TS.READ awaits a later time",
        size: 200,
        unit: "clients",
        setup: |_| vec!["TS.CREATE s".to_owned()],
        blocked: |size| vec!["TS.READ s 9000000000000 BLOCK 0 1"; size as usize],
        request: |_, n| format!("TS.INCRBY s 1 TIMESTAMP {n}"),
        ..LATE_SAMPLE
    },
    Job {
        name: "TS.ADD while 50 TS.READ await their count",
        size: 900,
        setup: one_day,
        blocked: |_| vec!["TS.READ s 0 BLOCK 0 10000"; 50],
        // Only 500 of the samples are new, so that the count is never reached.
        request: |_, n| format!("TS.ADD s {} 1 ON_DUPLICATE SUM", DAY_MS + (n / 20).min(500)),
        ..LATE_SAMPLE
    },
    Job {
        name: "XADD with exact ACKED trimming",
        size: 10_000,
        unit: "pending entries",
        setup: |size| {
            let mut lines = vec!["XGROUP CREATE s g 0 MKSTREAM".to_owned()];
            lines.extend((0..size).map(|n| format!("XADD s * n {n}")));
            lines.push("XREADGROUP GROUP g stalled STREAMS s >".to_owned());
            lines
        },
        request: |_, n| format!("XADD s ACKED MAXLEN 100 * n {n}"),
        ..LATE_SAMPLE
    },
    Job {
        name: "Script with EXPIRE and APPEND",
        size: 1_000_000,
        unit: "bytes",
        setup: |size| vec![format!("SETRANGE text {size} x")],
        request: |_, _| {
            "EVAL redis.call('EXPIRE',KEYS[1],999);redis.call('APPEND',KEYS[1],'x') 1 text".to_owned()
        },
        ..LATE_SAMPLE
    },
    Job {
        name: "ACL SETUSER",
        size: 100,
        unit: "users",
        setup: |size| (0..size).map(|n| format!("ACL SETUSER u{n} on >password{n} ~u{n}:* +@read")).collect(),
        request: |size, n| format!("ACL SETUSER u{} resetkeys ~{n}:*", n % size),
        ..LATE_SAMPLE
    },
    Job {
        name: "SET with volatile-lru, 5 % of keys with a TTL",
        size: 50_000,
        unit: "keys",
        setup: |size| {
            let keys = (0..size).map(|n| {
                format!("SET a{n:08} {n:0100}{}", if n.is_multiple_of(20) { " EX 999" } else { "" })
            });
            keys.chain(["CONFIG SET maxmemory-policy volatile-lru".to_owned()]).collect()
        },
        evicts: true,
        request: |_, n| format!("SET b{n:08} {n:0100} EX 999"),
        depth: 50,
        ..LATE_SAMPLE
    },
    Job {
        name: "GET with tracking prefixes",
        size: 200,
        unit: "prefixes",
        setup: |size| {
            let prefixes = Vec::from_iter((0..size).map(|n| format!("PREFIX p{n}:"))).join(" ");
            vec!["SET key value".to_owned(), format!("CLIENT TRACKING ON BCAST {prefixes}")]
        },
        request: |_, _| "GET key".to_owned(),
        depth: 50,
        ..LATE_SAMPLE
    },
];

/// Whether a reply neither is an error nor contains one.
pub(super) fn succeeds(reply: &Value) -> bool {
    reply.error().is_none() && reply.items().unwrap_or_default().iter().all(succeeds)
}

fn has_items<const COUNT: usize>(reply: &Value) -> bool {
    reply.items().is_some_and(|items| items.len() == COUNT)
}

/// Creates the source `s` and its destination `d`.
fn with_rule(aggregator: &str, bucket_ms: u64) -> Vec<String> {
    let rule = format!("TS.CREATERULE s d AGGREGATION {aggregator} {bucket_ms}");
    vec!["TS.CREATE s".to_owned(), "TS.CREATE d".to_owned(), rule]
}

/// Fills the open bucket of a daily sum.
fn one_day(samples: u64) -> Vec<String> {
    let all = Vec::from_iter((0..samples).map(|n| (n * DAY_MS / samples, (n % 97) as f64)));
    let mut lines = with_rule("sum", DAY_MS);
    lines.extend(all.chunks(500).map(|samples| madd(samples.iter().copied())));
    lines
}

fn madd(samples: impl Iterator<Item = (u64, f64)>) -> String {
    let triples = Vec::from_iter(samples.map(|(time, value)| format!("s {time} {value}")));
    format!("TS.MADD {}", triples.join(" "))
}
