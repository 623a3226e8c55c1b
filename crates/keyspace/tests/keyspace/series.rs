//! Compares time series with a plain model over uncompressed samples, across snapshots and dumps. `KVORUM_SEED` and `KVORUM_SEEDS` choose the runs.

use crate::support::{Bare, Reply, number};
use kvorum_testkit::random::Random;
use kvorum_testkit::repetitions;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) type Samples = BTreeMap<i64, f64>;
pub(crate) type Rows = Vec<(i64, Vec<f64>)>;

pub(crate) const AGGREGATORS: [&str; 15] = [
    "avg", "sum", "min", "max", "range", "count", "std.p", "std.s", "var.p", "var.s", "countnan", "countall",
    "first", "last", "twa",
];
pub(crate) const END: i64 = 1 << 40;

pub(crate) fn call(bare: &mut Bare, line: &str) -> Reply {
    bare.run(&line.split_whitespace().map(str::as_bytes).collect::<Vec<_>>())
}

/// Runs commands, one on each line. None may fail, unless `=>` follows it with the words of its reply.
pub(crate) fn check(bare: &mut Bare, lines: &str) {
    for line in lines.lines() {
        match line.split_once("=>") {
            Some((command, expected)) => {
                assert_eq!(words(&call(bare, command)), expected.trim(), "{command}")
            }
            None => assert!(!call(bare, line).render().contains("(error)"), "{line}"),
        }
    }
}

fn words(reply: &Reply) -> String {
    match reply {
        Reply::Array(items) => items.iter().map(words).collect::<Vec<_>>().join(" ").trim().to_owned(),
        Reply::Int(number) => number.to_string(),
        other => other.text().unwrap_or_else(|| other.render()),
    }
}

pub(crate) fn items(reply: &Reply) -> &[Reply] {
    let Reply::Array(items) = reply else { panic!("{}", reply.render()) };
    items
}

pub(crate) fn assert_rows(reply: &Reply, expected: &[(i64, Vec<f64>)], line: &str) {
    let is_same = |(row, (time, values)): (&Reply, &(i64, Vec<f64>))| {
        let got = match &items(row)[1..] {
            [Reply::Array(joined)] => joined,
            flat => flat,
        };
        let is_near = |(got, value): (&Reply, &f64)| {
            let got: f64 = got.text().unwrap().parse().unwrap();
            (got - value).abs() < 1e-6 || got.is_nan() && value.is_nan()
        };
        items(row)[0] == Reply::Int(*time) && got.len() == values.len() && got.iter().zip(values).all(is_near)
    };
    let rows = items(reply);
    let wrong = rows.iter().zip(expected).find(|pair| !is_same(*pair));
    assert!(
        wrong.is_none() && rows.len() == expected.len(),
        "{line}: {wrong:?}; {} rows for {}",
        rows.len(),
        expected.len()
    );
}

fn reduce(name: &str, all: &[f64]) -> f64 {
    let values: Vec<f64> = all.iter().copied().filter(|value| !value.is_nan()).collect();
    let (n, sum) = (values.len() as f64, values.iter().sum::<f64>());
    let squares: f64 = values.iter().map(|value| (value - sum / n).powi(2)).sum();
    match name {
        "sum" => sum,
        "count" => n,
        "countall" => all.len() as f64,
        "countnan" => all.len() as f64 - n,
        _ if values.is_empty() => f64::NAN,
        "avg" => sum / n,
        "min" => values.into_iter().fold(f64::MAX, f64::min),
        "max" => values.into_iter().fold(f64::MIN, f64::max),
        "range" => reduce("max", all) - reduce("min", all),
        "first" => values[0],
        "var.p" => squares / n,
        "var.s" => squares / (n - 1.0).max(1.0),
        _ => reduce(&name.replace("std", "var"), all).sqrt(),
    }
}

/// The mean of the line through the numbers, summed millisecond by millisecond.
fn weighted(numbers: &Samples, from: i64, to: i64) -> f64 {
    let at = |time: i64| {
        let ((t0, v0), (t1, v1)) = (numbers.range(..=time).next_back()?, numbers.range(time..).next()?);
        Some(v0 + (v1 - v0) * (time - t0) as f64 / (t1 - t0).max(1) as f64)
    };
    match (from..=to).filter_map(at).collect::<Vec<_>>()[..] {
        [point] => point,
        ref line => reduce("avg", &line.windows(2).map(|pair| pair[0].midpoint(pair[1])).collect::<Vec<_>>()),
    }
}

#[derive(Default)]
pub(crate) struct Query {
    from: i64,
    to: i64,
    times: Vec<i64>,
    least: Option<f64>,
    count: Option<usize>,
    is_reverse: bool,
    aggregators: Vec<&'static str>,
    duration: i64,
    align: i64,
    halves: i64,
    with_empty: bool,
}

pub(crate) fn below(random: &mut Random, most: i64) -> i64 {
    random.below(most.unsigned_abs()).cast_signed()
}

impl Query {
    pub(crate) fn of_rule(aggregator: &'static str, duration: i64, align: i64) -> Query {
        Query { to: END, aggregators: vec![aggregator], duration, align, ..Query::default() }
    }

    fn random(random: &mut Random, now: i64) -> Query {
        let from = below(random, now + 20);
        Query {
            from,
            to: if random.chance(20) { END } else { (from - 5 + below(random, 200)).max(0) },
            times: (0..if random.chance(15) { 60 } else { 0 }).map(|_| from + below(random, 150)).collect(),
            least: random.chance(20).then(|| below(random, 50) as f64),
            count: random.chance(40).then(|| 1 + random.below(8) as usize),
            is_reverse: random.chance(50),
            aggregators: (0..random.below(3)).map(|_| AGGREGATORS[random.below(15) as usize]).collect(),
            duration: 1 + below(random, 40),
            align: below(random, 100),
            halves: below(random, 3),
            with_empty: random.chance(40),
        }
    }

    fn words(&self, keys: usize) -> String {
        let mut words = vec![format!("{} {}", self.from, self.to)];
        words.extend((!self.times.is_empty()).then(|| "FILTER_BY_TS".to_owned()));
        words.extend(self.times.iter().map(i64::to_string));
        words.extend(self.least.map(|least| format!("FILTER_BY_VALUE {least} 80")));
        words.extend(self.count.map(|count| format!("COUNT {count}")));
        if !self.aggregators.is_empty() {
            let (names, place) =
                (vec![self.aggregators.join(","); keys].join(" "), ["-", "~", "+"][self.halves as usize]);
            words.push(format!(
                "ALIGN {} AGGREGATION {names} {} BUCKETTIMESTAMP {place}",
                self.align, self.duration
            ));
            words.extend(self.with_empty.then(|| "EMPTY".to_owned()));
        }
        words.join(" ")
    }

    pub(crate) fn start(&self, time: i64) -> i64 {
        time - (time - self.align).rem_euclid(self.duration)
    }

    /// All rows, ascending.
    pub(crate) fn rows(&self, samples: &Samples) -> Rows {
        let mut kept = samples.clone();
        kept.retain(|time, value| {
            (self.times.is_empty() || self.times.contains(time))
                && self.least.is_none_or(|least| (least..=80.0).contains(value))
        });
        let numbers: Samples = kept.clone().into_iter().filter(|(_, value)| !value.is_nan()).collect();
        let first = kept.keys().next().map_or(i64::MAX, |time| *time);
        let last = kept.keys().next_back().map_or(-1, |time| *time);
        kept.retain(|time, _| (self.from..=self.to).contains(time));
        if self.aggregators.is_empty() || first.max(self.from) > last.min(self.to) {
            return kept.into_iter().map(|(time, value)| (time, vec![value])).collect();
        }
        let is_counted = |value: &f64| {
            self.aggregators.iter().any(|name| *name == "countall" || (*name == "countnan") == value.is_nan())
        };
        let row = |start: i64| {
            let end = start + self.duration;
            let values: Vec<f64> = kept.range(start..end).map(|(_, value)| *value).collect();
            let last =
                numbers.range(..end.min(self.to + 1)).next_back().map_or(f64::NAN, |(_, value)| *value);
            let value = |name: &&str| match *name {
                "twa" if !last.is_nan() => weighted(&numbers, start.max(self.from), end.min(self.to)),
                "last" | "twa" => last,
                name => reduce(name, &values),
            };
            let is_shown = self.with_empty || values.iter().any(is_counted);
            is_shown.then(|| {
                (
                    (start + self.duration * self.halves / 2).max(0),
                    self.aggregators.iter().map(value).collect(),
                )
            })
        };
        (self.start(first.max(self.from))..=last.min(self.to))
            .step_by(self.duration as usize)
            .filter_map(row)
            .collect()
    }

    fn cut(&self, mut rows: Rows) -> Rows {
        if self.is_reverse {
            rows.reverse();
        }
        rows.truncate(self.count.unwrap_or(usize::MAX));
        rows
    }
}

/// Changes a series and its model.
fn write(bare: &mut Bare, key: &str, (model, retention): (&mut Samples, i64), random: &mut Random) {
    let newest = model.last_key_value().map_or((0, 0.0), |(time, value)| (*time, *value));
    let time = if random.chance(30) { below(random, newest.0 + 1) } else { newest.0 + below(random, 9) };
    let value = if random.chance(4) {
        f64::NAN
    } else {
        below(random, 100) as f64 / [1.0, 1.0, 7.0][random.below(3) as usize]
    };
    let policy = ["block", "first", "last", "min", "max", "sum"][random.below(6) as usize];
    let (line, new) = match (random.below(40), model.get(&time).copied()) {
        (0, _) => {
            let to = time + below(random, 150);
            let removed = model.extract_if(time..=to, |_, _| true).count();
            return assert_eq!(
                bare.line(&format!("TS.DEL {key} {time} {to}")),
                format!("(integer) {removed}")
            );
        }
        (1..6, _) => (
            format!("TS.DECRBY {key} {value} TIMESTAMP {time}"),
            Some(newest.1 - value).filter(|it| !it.is_nan() && time >= newest.0),
        ),
        (_, old) => {
            let merged = old.map_or(Some(value), |old| match policy {
                "block" => None,
                "first" => Some(reduce("first", &[old, value])),
                "last" => Some(reduce("first", &[value, old])),
                _ if old.is_nan() || value.is_nan() => (old.is_nan() && value.is_nan()).then_some(old),
                policy => Some(reduce(policy, &[old, value])),
            });
            (format!("TS.ADD {key} {time} {value} ON_DUPLICATE {policy}"), merged)
        }
    };
    match (new.filter(|_| time >= newest.0 - retention), call(bare, &line)) {
        (Some(value), Reply::Int(said)) if said == time => {
            model.insert(time, value);
            model.retain(|kept, _| *kept >= time - retention);
        }
        (None, Reply::Error(_)) => {}
        (expected, reply) => panic!("{line}: {reply:?} for {expected:?}"),
    }
}

fn compare(bare: &mut Bare, models: &[Samples; 2], random: &mut Random) {
    let query = Query::random(random, models[0].keys().next_back().map_or(0, |time| *time));
    let (name, words) = (if query.is_reverse { "REVRANGE" } else { "RANGE" }, query.words(1));
    let rows = models.each_ref().map(|model| query.rows(model));
    let found = call(bare, &format!("TS.M{name} {words} FILTER kind=raw"));
    let newest = call(bare, "TS.MGET FILTER kind=(raw,other) absent=");
    for (n, key) in ["a", "b"].into_iter().enumerate() {
        let line = format!("TS.{name} {key} {words}");
        assert_rows(&call(bare, &line), &query.cut(rows[n].clone()), &line);
        assert_eq!(items(&items(&found)[n])[2], call(bare, &line));
        let all = Query { from: query.from, to: END, ..Query::default() }.rows(&models[n]);
        assert_rows(&call(bare, &format!("TS.READ {key} {}", query.from)), &all, "TS.READ");
        assert_eq!(items(&items(&newest)[n])[2], call(bare, &format!("TS.GET {key}")));
        if let Some((time, value)) = models[n].last_key_value() {
            assert_rows(
                &Reply::Array(vec![call(bare, &format!("TS.GET {key}"))]),
                &[(*time, vec![*value])],
                "TS.GET",
            );
        }
        assert_eq!(
            items(&call(bare, &format!("TS.INFO {key}")))[1],
            Reply::Int(models[n].len().try_into().unwrap())
        );
    }
    let times: BTreeSet<i64> = rows.iter().flatten().map(|row| row.0).collect();
    let (rows, width) = (rows.map(BTreeMap::from_iter), query.aggregators.len().max(1));
    let joined = |time: &i64| {
        (*time, rows.iter().flat_map(|it| it.get(time).cloned().unwrap_or(vec![f64::NAN; width])).collect())
    };
    let line = format!("TS.N{name} 2 a b {}", query.words(2));
    assert_rows(&call(bare, &line), &query.cut(times.iter().map(joined).collect()), &line);
    if width == 1 {
        let reducer = AGGREGATORS[random.below(12) as usize];
        let reduced = |time: &i64| {
            let values: Vec<f64> = rows.iter().filter_map(|it| Some(it.get(time)?[0])).collect();
            let has_no_sum = reducer == "sum" && reduce("count", &values) == 0.0;
            (*time, vec![if has_no_sum { f64::NAN } else { reduce(reducer, &values) }])
        };
        let line = format!("TS.M{name} {words} FILTER kind=raw GROUPBY kind REDUCE {reducer}");
        assert_rows(
            &items(&items(&call(bare, &line))[0])[2],
            &query.cut(times.iter().map(reduced).collect()),
            &line,
        );
    }
}

#[test]
fn every_query_and_rule_equals_the_model() {
    for seed in (number("KVORUM_SEED", 0)..).take(number("KVORUM_SEEDS", repetitions(15, 45)) as usize) {
        println!("seed {seed}");
        let (bare, random, mut models) =
            (&mut Bare::new(), &mut Random::new(seed), [Samples::new(), Samples::new()]);
        let options = ["CHUNK_SIZE 48", "CHUNK_SIZE 48 ENCODING UNCOMPRESSED", ""][random.below(3) as usize];
        let (retentions, aggregator) = ([END, 1 + below(random, 500)], AGGREGATORS[seed as usize % 15]);
        let rule = Query::of_rule(aggregator, 1 + below(random, 50), below(random, 99));
        bare.line("TS.CREATE down");
        call(bare, &format!("TS.CREATE a {options} LABELS kind raw"));
        call(bare, &format!("TS.CREATE b RETENTION {} {options} LABELS kind raw", retentions[1]));
        assert_eq!(
            bare.line(&format!(
                "TS.CREATERULE a down AGGREGATION {aggregator} {} {}",
                rule.duration, rule.align
            )),
            "OK"
        );
        for round in 0..60 {
            for n in (0..30).map(|n| n % 2) {
                write(bare, ["a", "b"][n], (&mut models[n], retentions[n]), random);
            }
            if round % 9 == 0 {
                bare.reload();
            } else if round % 7 == 0 {
                let dump = call(bare, "DUMP b");
                assert_eq!(
                    bare.run(&[b"RESTORE", b"b", b"0", dump.bytes().unwrap(), b"REPLACE"]).render(),
                    "OK"
                );
            }
            compare(bare, &models, random);
            let mut rows = rule.rows(&models[0]);
            // The open bucket has a count of NaN even if that is 0.
            let open = models[0].keys().next_back().map(|time| rule.start(*time).max(0));
            if aggregator == "countnan" && rows.last().map(|row| row.0) != open {
                rows.extend(open.map(|start| (start, vec![0.0])));
            }
            assert_rows(&call(bare, "TS.RANGE down - + LATEST"), &rows, aggregator);
        }
    }
}

#[test]
fn the_index_follows_every_change_of_a_key() {
    let (bare, mut random) = (&mut Bare::new(), Random::new(number("KVORUM_SEED", 1)));
    let changes = [
        "TS.ADD $ * 1 LABELS l #",
        "TS.CREATE $ LABELS m 1 l #",
        "TS.ALTER $ LABELS l #",
        "TS.ALTER $ LABELS",
        "DEL $",
        "SET $ v PX 9",
        "RENAME $ {k}#",
        "COPY $ {k}# REPLACE",
        "PEXPIRE $ 3",
        "MOVE $ 1",
        "SWAPDB 0 1",
    ];
    for round in 0..3000 {
        let line = changes[random.below(11) as usize].replace('$', &format!("{{k}}{}", random.below(6)));
        bare.line(&line.replace('#', &random.below(3).to_string()));
        bare.now_ms += 1;
        if round % 100 == 0 {
            bare.reload();
        }
        let label = Reply::Array(vec![Reply::Bulk("l".into()), Reply::Bulk("1".into())]);
        let has_label = |key: &String| matches!(call(bare, &format!("TS.INFO {key}")), Reply::Array(info) if items(&info[19]).contains(&label));
        let keys = (0..6)
            .map(|n| format!("{{k}}{n}"))
            .filter(has_label)
            .map(|key| Reply::Bulk(key.into()))
            .collect();
        assert_eq!(call(bare, "TS.QUERYINDEX l=1"), Reply::Array(keys), "{line}");
    }
}

#[test]
fn a_late_sample_gives_an_exact_sum_although_the_retention_is_shorter_than_the_bucket() {
    let bare = &mut Bare::new();
    for line in [
        "TS.CREATE a RETENTION 10 CHUNK_SIZE 48",
        "TS.CREATE b",
        "TS.CREATERULE a b AGGREGATION sum 1000",
        "RENAME b sums",
        "RENAME a k",
    ] {
        assert_eq!(bare.line(line), "OK");
    }
    (0..20_005).for_each(|time| _ = bare.line(&format!("TS.ADD k {time} 1")));
    bare.line("TS.ADD k 19999 5 ON_DUPLICATE SUM");
    assert_rows(
        &call(bare, "TS.RANGE sums 18000 +"),
        &[(18_000, vec![1000.0]), (19_000, vec![1005.0])],
        "sums",
    );
    assert_eq!(items(&call(bare, "TS.RANGE k - +")).len(), 11);
    assert!(bare.keyspace.used_memory_at(2) < 2000, "{}", bare.keyspace.used_memory_at(2));
}

#[test]
fn regular_integer_readings_take_at_most_two_bytes() {
    let (mut bare, mut random) = (Bare::new(), Random::new(1));
    (0..20_000u64).for_each(|n| {
        _ = bare.line(&format!("TS.ADD k {} {}", 1_700_000_000_000 + 1000 * n, random.below(500)))
    });
    assert!((20_000..40_000).contains(&bare.keyspace.used_memory()), "{}", bare.keyspace.used_memory());
}

#[test]
fn wrong_input_gets_its_error_and_changes_nothing() {
    let bare = &mut Bare::new();
    for line in [
        "TS.ADD k 100 1e308 RETENTION 10",
        "TS.CREATE d",
        "TS.ADD e 0 1",
        "TS.ADD e 9223372036854775807 1",
        "TS.CREATERULE k d AGGREGATION sum 5",
        "SET s v",
    ] {
        bare.line(line);
    }
    bare.keyspace.set_budget(kvorum_keyspace::Budget {
        max_memory: 1 << 20,
        ceiling: 1 << 20,
        room: 1 << 20,
    });
    let before = bare.keyspace.dump();
    for (line, error) in [
        ("TS.CREATE k", "key already exists"),
        ("TS.ADD n x 1", "invalid timestamp"),
        ("TS.ADD n -1 1", "invalid timestamp, must be a nonnegative integer"),
        ("TS.ADD n 1 inf", "invalid value"),
        ("TS.INCRBY k 1e308", "invalid value"),
        ("TS.ADD k 89 1", "Timestamp is older than retention"),
        ("TS.ADD k 100 1", "Error at upsert"),
        ("TS.ADD s 1 1", "the key is not a TSDB key"),
        ("TS.INCRBY k 1 TIMESTAMP 99", "timestamp must be equal to or higher"),
        ("TS.ADD n 1 1 RETENTION x", "Couldn't parse RETENTION"),
        ("TS.CREATE n CHUNK_SIZE 50", "CHUNK_SIZE value must be a multiple of 8"),
        ("TS.ALTER k RETENTION 1 LABELS a (b", "Couldn't parse LABELS"),
        (&format!("TS.CREATE n LABELS {}", "a b ".repeat(129)), "a series has at most 128 labels"),
        ("TS.GET n", "the key does not exist"),
        ("TS.DEL k x +", "wrong fromTimestamp"),
        ("TS.RANGE k - + AGGREGATION mean 1", "Unknown aggregation type"),
        ("TS.RANGE k - + ALIGN - AGGREGATION avg 1", "start alignment can only be used"),
        ("TS.RANGE e - + AGGREGATION sum 1 EMPTY", "the reply exceeds"),
        ("TS.QUERYINDEX a", "failed parsing labels"),
        ("TS.MGET FILTER a!=b", "please provide at least one matcher"),
        ("TS.MRANGE - + FILTER a=b GROUPBY a REDUCE twa", "Invalid reducer type"),
        ("TS.CREATERULE k e AGGREGATION sum 0", "bucketDuration must be greater than zero"),
        ("TS.CREATERULE k k AGGREGATION sum 1", "the source key and destination key should be different"),
        ("TS.CREATERULE e d AGGREGATION sum 1", "the destination key already has a src rule"),
        ("TS.CREATERULE e k AGGREGATION sum 1", "the destination key already has a dst rule"),
        ("TS.CREATERULE d e AGGREGATION sum 1", "the source key already has a source rule"),
        ("TS.DELETERULE k e", "compaction rule does not exist"),
    ] {
        let reply = call(bare, line).render();
        assert!(
            reply.contains(&format!("TSDB: {error}")) && bare.keyspace.dump() == before,
            "{line}: {reply}"
        );
    }
}

#[test]
fn level_1_refuses_the_dump_of_a_series() {
    let bare = &mut Bare::new();
    bare.line("TS.ADD k 1 1");
    let reply = Bare::at_level(1).run(&[b"RESTORE", b"k", b"0", call(bare, "DUMP k").bytes().unwrap()]);
    assert_eq!(reply.render(), "(error) ERR Bad data format");
}

#[test]
fn options_count_behind_labels_and_unknown_words_are_ignored() {
    check(
        &mut Bare::new(),
        "TS.CREATE a LABELS site eu COMPRESSED
         TS.CREATE b LABELS site eu COMPRESSED DUPLICATE_POLICY SUM IGNORE 0 0
         TS.MADD b 1 1 b 1 2
         TS.INCRBY c 1 LABELS site eu COMPRESSED TIMESTAMP 1000 => 1000
         TS.CREATE d UNKNOWN LABELS site eu odd
         TS.MGET WITHLABELS FILTER site=eu => a site eu b site eu 1 3 c site eu 1000 1 d site eu
         TS.RANGE b - + WITHLABELS BUCKETTIMESTAMP + EMPTY => 1 3",
    );
}

#[test]
fn input_of_level_2_keeps_its_meaning() {
    for mut bare in [Bare::at_level(2), Bare::new()] {
        check(
            &mut bare,
            "TS.ADD a 1 .5 LABELS COMPRESSED yes TIMESTAMP 5 retention 7
             TS.INCRBY b 1 TIMESTAMP 1 IGNORE 9 9 LABELS TIMESTAMP 5
             TS.INCRBY b 1 TIMESTAMP 2
             TS.MGET FILTER TIMESTAMP=5 WITHLABELS => a COMPRESSED yes TIMESTAMP 5 retention 7 1 0.5 b TIMESTAMP 5 2 2",
        );
    }
}

#[test]
fn level_2_keeps_its_replies() {
    check(
        &mut Bare::at_level(2),
        "TS.CREATE a LABELS site eu COMPRESSED => ERR TSDB: Couldn't parse LABELS
         TS.CREATE a UNKNOWN => ERR TSDB: wrong parameters
         TS.ADD a 1 -nan => ERR TSDB: invalid value
         TS.ADD a 1 1e-400 => ERR TSDB: invalid value
         TS.ADD a 10 1.5e308
         TS.ADD a 20 1.5e308
         TS.RANGE a - + AGGREGATION avg 100 => 0 inf
         TS.RANGE a - + AGGREGATION countnan 100 => 0 0
         TS.RANGE a - + FILTER_BY_VALUE 0 1 AGGREGATION sum 10 EMPTY => 10 0 20 0
         SET text 1
         TS.GET text => WRONGTYPE Operation against a key holding the wrong kind of value",
    );
}
