//! Tests the pipeline's transitions without a connection. Each request has a number, which is also its reply.

use super::*;
use kvorum_resp::Protocol;
use kvorum_testkit::random::Random;

const OPTIONS: BatchOptions = BatchOptions {
    db: 0,
    readonly: false,
    muted: false,
    protocol: Protocol::Resp2,
    no_touch: false,
    destination: Destination::Leader,
    is_audited: false,
};

fn commands(name: &str) -> CommandRuns {
    let mut commands = CommandRuns::default();
    commands.push(kvorum_keyspace::lookup(name.as_bytes()).unwrap());
    commands
}

fn reply(number: u8) -> Box<BatchOutcome> {
    let mut out = Box::<BatchOutcome>::default();
    out.append_raw(&[number]);
    out
}

/// A batch of 10 bytes, which carries its number as an interleaved reply.
fn running(command: &str, number: u8) -> Dispatched {
    let mut between = Interleaved::default();
    between.push(0, &[number]);
    Dispatched::Running(Running {
        work: Work::Batch(Box::pin(std::future::pending())),
        commands: commands(command),
        between,
        options: OPTIONS,
        bytes: 10,
        arrived: Instant::now(),
        since: Instant::now(),
        slow: None,
        resumable: None,
    })
}

fn number_of(between: &Interleaved) -> u8 {
    between.after(0)[0]
}

fn with_writes(count: u8) -> Pipeline {
    let mut pipeline = Pipeline::new(Instant::now());
    for number in 0..count {
        pipeline.push(running("set", number));
    }
    pipeline
}

fn defer_request(pipeline: &mut Pipeline, number: u8) {
    pipeline.defer(Deferred::Request { args: vec![vec![number]], muted: false }, Instant::now());
}

/// Completes the batch at `index`, and returns its number.
fn succeed(pipeline: &mut Pipeline, index: usize) -> u8 {
    let running = pipeline.start_settling(index);
    let number = number_of(&running.between);
    pipeline.record_success(&running.commands);
    pipeline.finish_settling(index, Dispatched::Done { out: reply(number), ran: true });
    number
}

fn find_no_leader(pipeline: &mut Pipeline, index: usize) {
    let Running { between, options, arrived, .. } = pipeline.start_settling(index);
    pipeline.finish_settling(index, Dispatched::Returned { batch: Batch::new(), between, options, arrived });
}

/// The numbers of the requests that can be answered; `Err` for overtaken batches.
fn answers(pipeline: &mut Pipeline) -> Vec<Result<u8, u8>> {
    let ready = std::iter::from_fn(|| pipeline.pop_ready()).map(|ready| match ready {
        Dispatched::Done { out, .. } => Ok(out.bytes()[0]),
        Dispatched::Observer(observer) => Ok(observer.args[0][0]),
        Dispatched::Overtaken { between, .. } => Err(number_of(&between)),
        _ => panic!("the entry is not ready"),
    });
    ready.collect()
}

fn resume(pipeline: &mut Pipeline) {
    for deferred in pipeline.take_deferred() {
        match deferred {
            Deferred::Batch { between, .. } => pipeline.push(running("set", number_of(&between))),
            Deferred::Request { args, .. } => pipeline.push_reply(reply(args[0][0])),
            Deferred::Observer(observer) => pipeline.push_observer(observer),
            Deferred::Reply(out) => pipeline.push_reply(out),
        }
    }
}

#[test]
fn replies_wait_for_earlier_batches() {
    let mut pipeline = with_writes(2);
    pipeline.push_reply(reply(2));
    succeed(&mut pipeline, 1);
    assert_eq!(answers(&mut pipeline), []);
    assert_eq!(pipeline.bytes_in_flight(), 10);
    assert_eq!(pipeline.reply_bytes(), 2);
    succeed(&mut pipeline, 0);
    assert_eq!(answers(&mut pipeline), [Ok(0), Ok(1), Ok(2)]);
    assert!(pipeline.is_empty());
}

#[test]
fn a_full_pipeline_accepts_no_requests() {
    let mut pipeline = with_writes(BATCHES_IN_FLIGHT as u8);
    assert!(!pipeline.accepts_requests());
    succeed(&mut pipeline, 1);
    for _ in BATCHES_IN_FLIGHT..QUEUE_LENGTH {
        assert!(pipeline.accepts_requests());
        pipeline.push_reply(reply(0));
    }
    assert!(!pipeline.accepts_requests());
}

#[test]
fn a_blocked_command_stays_in_flight_and_holds_later_requests() {
    let mut pipeline = with_writes(0);
    pipeline.push(running("blpop", 0));
    assert!(!pipeline.accepts_requests());
    let blocked = pipeline.start_settling(0);
    pipeline.finish_settling(0, Dispatched::Running(blocked));
    assert_eq!(pipeline.bytes_in_flight(), 10);
    succeed(&mut pipeline, 0);
    assert!(pipeline.accepts_requests());
}

#[test]
fn a_returned_batch_is_retried_unless_a_later_one_ran() {
    let mut pipeline = with_writes(3);
    pipeline.push_reply(reply(3));
    defer_request(&mut pipeline, 4);
    find_no_leader(&mut pipeline, 0);
    find_no_leader(&mut pipeline, 2);
    assert!(!pipeline.resolve_returned(), "batch 1 may still run");
    assert_eq!(answers(&mut pipeline), []);

    succeed(&mut pipeline, 1);
    assert!(pipeline.resolve_returned());
    assert_eq!(answers(&mut pipeline), [Err(0), Ok(1)]);
    assert_eq!(pipeline.handled_deferred(), 2);
    assert!(!pipeline.accepts_requests());

    resume(&mut pipeline);
    succeed(&mut pipeline, 0);
    assert_eq!(answers(&mut pipeline), [Ok(2), Ok(3), Ok(4)]);
}

#[test]
fn only_consecutive_session_replies_share_a_sink() {
    let mut pipeline = with_writes(1);
    succeed(&mut pipeline, 0);
    assert!(pipeline.last_sink_mut().is_none());
    pipeline.push_reply(reply(1));
    assert!(pipeline.last_sink_mut().is_some());
    defer_request(&mut pipeline, 2);
    assert!(pipeline.last_sink_mut().is_none());
}

#[test]
fn only_a_later_write_settles_an_unknown_outcome() {
    let mut pipeline = with_writes(2);
    pipeline.start_settling(1);
    pipeline.record_unknown_outcome(Destination::Leader);
    pipeline.finish_settling(1, Dispatched::Done { out: reply(1), ran: true });
    succeed(&mut pipeline, 0);
    answers(&mut pipeline);
    assert!(!pipeline.is_settled(), "the successful write was proposed earlier");
    for (command, settles) in [("get", false), ("set", true)] {
        pipeline.push(running(command, 2));
        succeed(&mut pipeline, 0);
        answers(&mut pipeline);
        assert_eq!(pipeline.is_settled(), settles, "{command}");
    }
}

#[test]
fn no_write_settles_the_unknown_outcome_of_a_forwarded_batch() {
    let mut pipeline = with_writes(1);
    pipeline.record_unknown_outcome(Destination::Forward);
    succeed(&mut pipeline, 0);
    assert!(pipeline.has_lost_order());
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "would overtake")]
fn dispatching_ahead_of_a_deferred_request_panics() {
    let mut pipeline = with_writes(0);
    defer_request(&mut pipeline, 0);
    pipeline.push(running("set", 1));
}

#[test]
fn requests_run_and_are_answered_in_order_under_random_outcomes() {
    const REQUESTS: u8 = 200;
    let time = crate::command::lookup(b"time").unwrap();
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let mut pipeline = with_writes(0);
        let mut requests = 0..REQUESTS;
        let mut executed = Vec::new();
        let mut answered = Vec::new();
        while !requests.is_empty() || !pipeline.is_empty() {
            // The log runs batches in dispatch order.
            let oldest = pipeline.dispatched().position(|entry| matches!(entry, Dispatched::Running(_)));
            if pipeline.accepts_requests()
                && random.chance(60)
                && let Some(number) = requests.next()
            {
                match random.below(10) {
                    0 => defer_request(&mut pipeline, number),
                    1 => pipeline.push_reply(reply(number)),
                    2 => pipeline.push_observer(Observer::new(time, &[&[number]], false)),
                    _ => pipeline.push(running("set", number)),
                }
            } else if let Some(index) = oldest {
                if random.chance(40) {
                    find_no_leader(&mut pipeline, index);
                } else {
                    executed.push(succeed(&mut pipeline, index));
                }
            } else if pipeline.can_resume() {
                resume(&mut pipeline);
            }
            pipeline.resolve_returned();
            answered.extend(answers(&mut pipeline).into_iter().map(|(Ok(number) | Err(number))| number));
        }
        assert!(executed.is_sorted_by(|a, b| a < b), "seed {seed}: {executed:?}");
        assert_eq!(answered, Vec::from_iter(0..REQUESTS), "seed {seed}");
        assert_eq!(pipeline.bytes_in_flight(), 0, "seed {seed}");
    }
}
