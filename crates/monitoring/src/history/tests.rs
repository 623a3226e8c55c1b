use super::*;
use crate::events::journal::{Fact, Note};
use crate::samples::cache::CacheFigures;

const START_MS: u64 = 20_000 * DAY_MS;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Two servers that ran 100 commands a second until `at_ms`, a full disk and a slow command.
fn news(at_ms: u64) -> News {
    let sample = Sample { at_ms, step_ms: 2000, commands: 200, clients: 3, ..Sample::default() };
    let disk = |id, full| Note { id, at_ms: id, fact: Fact::Disk { full } };
    let (command, key, client, address) = ("KEYS".to_owned(), String::new(), String::new(), String::new());
    News {
        samples: [1, 2].map(|server| (server, vec![sample.clone()])).into(),
        notes: [(1, vec![disk(at_ms - 1000, true), disk(at_ms, false)])].into(),
        slow: vec![Slow {
            command,
            key,
            client,
            address,
            proxy: None,
            count: 1,
            worst_ms: 50.0,
            last_ms: at_ms,
        }],
    }
}

/// The number of rows and of events of a span.
async fn counts(history: &History, span: Span, now_ms: u64) -> Option<(usize, usize)> {
    history.past(span, Notes::new(), now_ms).await.map(|past| (past.rows.len(), past.events.len()))
}

#[tokio::test]
async fn a_week_survives_a_restart_and_is_coarser_with_age() {
    let dir = tempfile::tempdir().unwrap();
    let history = History::open(dir.path(), "a", 7);
    let now_ms = START_MS + 9 * DAY_MS;
    let nights = (0..9).map(|day| START_MS + day * DAY_MS + HOUR_MS);
    for at_ms in nights.chain([now_ms - 20 * 60_000, now_ms - 10_000, now_ms]) {
        // What is offered twice counts once.
        assert!(history.write(news(at_ms), at_ms).await && history.write(news(at_ms), at_ms).await);
    }
    drop(history);
    let history = History::open(dir.path(), "a", 7);
    assert!(history.write(news(now_ms), now_ms).await);
    for (span, expected) in Span::ALL.into_iter().zip([(2, 2), (2, 3), (3, 4), (8, 10)]) {
        assert_eq!(counts(&history, span, now_ms).await, Some(expected), "{span:?}");
        assert_eq!(history.summary().slow[&span][0].count, expected.1 as u64, "{span:?}");
    }
    let week = history.past(Span::Week, Notes::new(), now_ms).await.unwrap();
    let last = serde_json::to_value(week.rows.last()).unwrap();
    assert_eq!((&last[1], &last[6]), (&200.0.into(), &6.into()), "commands a second, and connections");
    // The two oldest nights are gone from the disk, too.
    assert_eq!(counts(&history, Span::Week, START_MS + 2 * DAY_MS).await, Some((0, 10)));
}

#[tokio::test]
async fn a_store_that_cannot_be_used_is_moved_aside() {
    type Harm = fn(&Path);
    let harms: [(&str, Harm); 4] = [
        ("a", |dir| std::fs::write(dir.join("conf"), "this is no configuration of sled").unwrap()),
        ("a", |dir| std::fs::write(dir.join("opening"), "").unwrap()),
        ("a", |dir| std::fs::write(dir.join("snap.00000000ffffffff"), [7; 4096]).unwrap()),
        ("another cluster", |_| {}),
    ];
    for (number, (cluster_id, harm)) in harms.into_iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let first = History::open(dir.path(), "a", 7);
        assert!(first.write(news(START_MS), START_MS).await);
        // The worker still uses the directory after its reply, and would move it aside a second time.
        let worker = Arc::downgrade(&first.worker.lock().as_ref().unwrap().state);
        drop(first);
        kvorum_testkit::wait::eventually("the worker has ended", || worker.strong_count() == 0).await;
        harm(&dir.path().join("history"));
        let history = History::open(dir.path(), cluster_id, 7);
        assert_eq!(counts(&history, Span::Day, START_MS).await, None, "harm {number}");
        assert_eq!(counts(&history, Span::Day, START_MS).await, Some((0, 0)));
        assert!(dir.path().join("history.aside/db").exists());
    }
}

#[tokio::test]
async fn a_store_that_panics_or_grows_is_given_up_in_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let history = History::at(Location {
        dir: dir.path().join("history"),
        cluster_id: "a".to_owned(),
        days: 7,
        most_bytes: 1,
    });
    assert_eq!(history.ask::<()>(|_| panic!("a fault in sled")).await, None);
    for _ in 1..FAILURES {
        assert!(history.write(news(START_MS), START_MS).await);
    }
    assert!(!history.write(news(START_MS), START_MS).await);
    assert!(!dir.path().join("history").exists() && history.summary().samples.is_empty());
}

#[tokio::test]
async fn no_caller_waits_for_a_store_that_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let history = History::open(dir.path(), "a", 7);
    assert!(history.write(news(START_MS), START_MS).await);
    let ((release, held), (begun, hangs)) = (sync_channel::<()>(0), oneshot::channel());
    let hanging = history.ask(move |_| {
        begun.send(()).unwrap();
        Ok(held.recv())
    });
    tokio::select! { _ = hanging => panic!("it has ended"), _ = hangs => {} }
    history.replace_slow_worker(Instant::now() + SLOW);
    assert_eq!(counts(&history, Span::Day, START_MS).await, Some((0, 0)));
    drop(release);
    assert!(dir.path().join("history.aside/db").exists());
}

#[tokio::test]
async fn no_days_are_no_files() {
    let dir = tempfile::tempdir().unwrap();
    assert!(!History::open(dir.path(), "a", 0).write(news(START_MS), START_MS).await);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn what_moves_to_another_server_within_a_step_counts_once() {
    let dir = tempfile::tempdir().unwrap();
    let sample = |step: u64, leads: bool| {
        let part = u64::from(leads);
        let cache = CacheFigures {
            keys: 5 * part,
            data_bytes: 600 * part,
            limit_bytes: 900 * part,
            ..CacheFigures::default()
        };
        Sample {
            at_ms: START_MS + 2000 * step,
            step_ms: 2000,
            commands: 200 * part,
            clients: 1 + 70 * part,
            memory_bytes: 1000 + 500 * part,
            cache: Some(cache),
            ..Sample::default()
        }
    };
    // Server 1 leads and dies, server 2 takes over. Their samples come in separate writes, between restarts.
    for (server, steps, leads) in [(2, 1..=4, false), (1, 1..=4, true), (2, 5..=8, true)] {
        let samples = [(server, steps.map(|step| sample(step, leads)).collect())].into();
        let history = History::open(dir.path(), "a", 7);
        assert!(history.write(News { samples, ..News::default() }, START_MS + 20_000).await);
    }
    let history = History::open(dir.path(), "a", 7);
    for span in [Span::Hour, Span::Day, Span::Week] {
        let past = history.past(span, Notes::new(), START_MS + HOUR_MS / 2).await.unwrap();
        let rows = serde_json::to_value(&past.rows).unwrap();
        let figure =
            |name| rows[0][past.columns.iter().position(|column| *column == name).unwrap()].as_f64().unwrap();
        let names =
            ["commands_per_second", "connections", "memory_bytes", "keys", "data_bytes", "limit_bytes"];
        assert_eq!(names.map(figure), [100.0, 72.0, 2500.0, 5.0, 600.0, 900.0], "{span:?}");
    }
}
