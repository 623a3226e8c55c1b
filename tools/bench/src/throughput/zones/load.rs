//! Runs the workers of a job. Those of a connection send when they like, as with StackExchange.Redis.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::encode;
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::random::Random;

use super::jobs::{Job, Step};
use super::model::has_bytes;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Where a job runs.
pub(super) struct Target {
    pub(super) name: &'static str,
    pub(super) address: String,
    /// Whether `WAIT 1 0` follows each write. It blocks a connection, so each worker gets its own.
    pub(super) waits: bool,
}

struct Worker {
    operations: Vec<Vec<Step>>,
    /// The number of finished operations, and of finished steps in the current one.
    finished: usize,
    step: usize,
    /// When the current operation has begun, or the next one will.
    begins: Instant,
    is_resting: bool,
}

/// The replies of a connection.
struct Replies<'a> {
    socket: &'a TcpStream,
    buffer: Vec<u8>,
    unread: std::ops::Range<usize>,
}

impl Target {
    /// Creates the keys of a job.
    pub(super) fn prepare(&self, job: &Job) -> Result<()> {
        let mut socket = &TcpStream::connect(&self.address)?;
        let mut replies = Replies::new(socket)?;
        let steps: Vec<Step> = (0..job.workers).flat_map(|worker| job.work.preparation(worker)).collect();
        for some in steps.chunks(100) {
            some.iter().try_for_each(|step| socket.write_all(&step.request))?;
            some.iter().try_for_each(|step| replies.take(step.reply_bytes))?;
        }
        Ok(())
    }

    /// The mean time of an operation in milliseconds, without the first fifth of the round.
    pub(super) fn mean_ms(&self, job: &Job, round_trip: Duration, length: Duration) -> Result<f64> {
        let connections = if self.waits { job.workers } else { job.connections };
        let operations: Vec<Vec<_>> = (0..connections)
            .map(|first| {
                (first..job.workers).step_by(connections).map(|worker| job.work.operations(worker)).collect()
            })
            .collect();
        let start = Instant::now();
        let measured = start + length / 5..start + length;
        let times: Result<Vec<Vec<Duration>>> = std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..).zip(operations).map(|(seed, operations)| {
                let measured = measured.clone();
                scope.spawn(move || {
                    self.drive(operations, round_trip * job.pause, &measured, Random::new(seed))
                })
            }));
            threads.into_iter().map(|thread| thread.join().expect("a worker does not panic")).collect()
        });
        let times = times?.concat();
        ensure!(!times.is_empty(), "no operation ended within the round");
        Ok(times.iter().sum::<Duration>().as_secs_f64() * 1e3 / times.len() as f64)
    }

    /// Runs the workers of one connection, and returns the times of the operations that began within `measured`.
    fn drive(
        &self,
        operations: Vec<Vec<Vec<Step>>>,
        pause: Duration,
        measured: &std::ops::Range<Instant>,
        mut random: Random,
    ) -> Result<Vec<Duration>> {
        let mut socket = &TcpStream::connect(&self.address)?;
        let mut replies = Replies::new(socket)?;
        let wait = encode(&["WAIT", "1", "0"]);
        let new = |operations| Worker {
            operations,
            finished: 0,
            step: 0,
            begins: Instant::now(),
            is_resting: true,
        };
        let mut workers: Vec<Worker> = operations.into_iter().map(new).collect();
        let mut ready: Vec<usize> = Vec::new();
        let mut waiting: VecDeque<usize> = VecDeque::new();
        let mut times = Vec::new();
        let mut requests = Vec::new();
        loop {
            let now = Instant::now();
            let may_begin = |worker: &Worker| worker.is_resting && worker.begins < measured.end;
            for (index, worker) in
                workers.iter_mut().enumerate().filter(|(_, it)| may_begin(it) && it.begins <= now)
            {
                worker.begins = now;
                worker.is_resting = false;
                ready.push(index);
            }
            for index in ready.drain(..) {
                let step = workers[index].current();
                requests.extend_from_slice(&step.request);
                requests.extend_from_slice(if self.waits && step.is_write { &wait } else { &[] });
                waiting.push_back(index);
            }
            socket.write_all(&requests)?;
            requests.clear();
            let next = workers.iter().filter(|worker| may_begin(worker)).map(|worker| worker.begins).min();
            if next.is_none() && waiting.is_empty() {
                return Ok(times);
            }
            let mut has_reply = next.is_none() || has_bytes(socket, next)?;
            while has_reply {
                let index = waiting.pop_front().context("a reply without a request")?;
                let worker = &mut workers[index];
                replies.take(worker.current().reply_bytes)?;
                if self.waits && worker.current().is_write {
                    replies.take(0)?;
                }
                if worker.advance() {
                    times.extend(measured.contains(&worker.begins).then(|| worker.begins.elapsed()));
                    worker.begins = Instant::now() + random.between(Duration::ZERO, 2 * pause);
                } else {
                    ready.push(index);
                }
                has_reply = !replies.unread.is_empty();
            }
        }
    }
}

impl Worker {
    fn operation(&self) -> &[Step] {
        &self.operations[self.finished % self.operations.len()]
    }

    fn current(&self) -> &Step {
        &self.operation()[self.step]
    }

    /// Finishes a step. Returns whether it was the last of its operation.
    fn advance(&mut self) -> bool {
        self.step = (self.step + 1) % self.operation().len();
        self.is_resting = self.step == 0;
        self.finished += usize::from(self.is_resting);
        self.is_resting
    }
}

impl Replies<'_> {
    fn new(socket: &TcpStream) -> Result<Replies<'_>> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Replies { socket, buffer: vec![0; 1 << 20], unread: 0..0 })
    }

    /// Waits for the next one, and checks it.
    fn take(&mut self, least_bytes: usize) -> Result<()> {
        loop {
            if let Some((reply, bytes)) = Reply::parse(&self.buffer[self.unread.clone()])? {
                ensure!(!matches!(reply, Reply::Error(_)) && bytes >= least_bytes, "{:.200}", reply.render());
                self.unread.start += bytes;
                return Ok(());
            }
            self.buffer.copy_within(self.unread.clone(), 0);
            let bytes = self.socket.read(&mut self.buffer[self.unread.len()..])?;
            ensure!(bytes > 0, "the server closed the connection");
            self.unread = 0..self.unread.len() + bytes;
        }
    }
}
