//! Runs every data command on large inputs, and compares the server's peak memory with its reservations.
//!
//! A new command needs a line in `cases.txt`. `KVORUM_PEAKS=ZUNION` prints the figures of the matching lines, and
//! runs no others.

#![expect(clippy::unwrap_used, reason = "a test may fail by panicking")]
#![expect(clippy::cast_possible_wrap, reason = "sizes of memory are far below 2^63")]

mod allocator;
mod client;
#[expect(dead_code, reason = "other targets use the rest")]
#[path = "../support/mod.rs"]
mod support;

use client::{Argv, Client, elements, expand, section};
use kvorum_cluster::Mode;
use kvorum_keyspace::{Command, Flags, command, lookup};
use kvorum_testkit::client::connection::encode;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::{by_stage, repetitions};
use std::collections::{BTreeMap, BTreeSet};
use support::Server;

/// For what a command may use without a reservation, and for the fixed buffers of scans and sockets.
const SLACK_BYTES: i64 = 1792 << 10;
/// The copies of a request on its way through the log, which admission and the log's own limits cover.
const REQUEST_COPIES: i64 = 3;
/// Lua unpacks fewer than 8,000 values.
const SCRIPT_REPETITIONS: usize = 1_500;
/// Background work, such as a snapshot, can only add to a peak.
const ATTEMPTS: usize = 3;
const ENDPOINT: u16 = 90;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Way {
    DataPort,
    Script,
    Endpoint,
}

const WAYS: [Way; 3] = [Way::DataPort, Way::Script, Way::Endpoint];

struct Fixture {
    data_port: Client,
    endpoint: Client,
    /// The DUMP payload of each large value.
    values: BTreeMap<&'static str, Vec<u8>>,
    /// The values that exist and are unchanged.
    intact: BTreeSet<&'static str>,
    failures: Vec<String>,
    server: Server,
    runtime: tokio::runtime::Runtime,
    _dir: tempfile::TempDir,
}

fn command_of(line: &str) -> &'static Command {
    let argv = expand(&line.replace("$BLOB", "x"), 1);
    let args: Vec<&[u8]> = argv.iter().map(Vec::as_slice).collect();
    lookup(args[0]).expect(line).resolve(&args).expect(line)
}

/// The commands that prepare a case, and the one that is measured.
fn split(case: &str) -> (Vec<&str>, &str) {
    let mut lines: Vec<&str> = case.split(" ; ").collect();
    let measured = lines.pop().unwrap();
    (lines, measured)
}

fn is_selected(case: &str) -> bool {
    std::env::var("KVORUM_PEAKS").unwrap_or_default().split(',').any(|word| case.contains(word))
}

impl Fixture {
    fn start(mode: Mode, shards: u16, databases: u16) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let server = runtime.block_on(Server::start(dir.path(), PortBlock::take().unwrap(), |config| {
            config.endpoint_port = config.base_port + ENDPOINT;
            config.snapshot_log_bytes.0 = 1 << 40;
        }));
        runtime.block_on(support::create(&server, mode, shards, databases));
        let [mut data_port, endpoint] = [0, ENDPOINT].map(|offset| Client::open(server.base_port() + offset));
        data_port.line("CONFIG SET server-memory 2gb failover-hold-ms 60000");
        let (values, intact, failures) = Default::default();
        Fixture { data_port, endpoint, values, intact, failures, server, runtime, _dir: dir }
    }

    fn create_values(&mut self) {
        for case in section("values") {
            let key = case.split(' ').nth(1).unwrap();
            case.split(" ; ").for_each(|line| drop(self.data_port.line(line)));
            self.values.insert(key, self.data_port.bulk(&format!("DUMP {key}")));
            self.intact.insert(key);
        }
    }

    /// Restores the values that a case names.
    fn restore(&mut self, case: &'static str) {
        for (key, payload) in case.split(' ').filter_map(|word| self.values.get_key_value(word)) {
            if self.intact.insert(key) {
                let argv: [&[u8]; 5] = [b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"];
                self.data_port.send(&encode(&argv)).expect(key);
            }
        }
    }

    fn request(&mut self, line: &str, way: Way) -> Vec<u8> {
        let has_many_arguments = line.split('`').skip(1).step_by(2).any(|part| part.contains(' '));
        let count = match way {
            _ if !has_many_arguments => elements(),
            Way::Script => SCRIPT_REPETITIONS,
            Way::DataPort | Way::Endpoint => elements() / 4,
        };
        let mut argv: Argv = expand(line, count);
        for argument in argv.iter_mut().filter(|argument| argument.starts_with(b"$(")) {
            *argument = self.data_port.bulk(str::from_utf8(&argument[2..argument.len() - 1]).unwrap());
        }
        if way == Way::Script {
            argv.splice(..0, expand("EVAL return~redis.call(unpack(ARGV)) 0", 0));
        }
        encode(&argv)
    }

    /// Sends requests one by one, and checks their common peak.
    fn measure(&mut self, what: &str, requests: &[Vec<u8>], way: Way) -> Result<(), String> {
        let client = if way == Way::Endpoint { &mut self.endpoint } else { &mut self.data_port };
        let mut outcome = Ok(());
        let usage = allocator::measure(self.server.node.memory_pool(), || {
            outcome = requests.iter().try_for_each(|request| client.send(request).map(drop));
        });
        let request = requests[0].len() as i64;
        // The interpreter's accounting is approximate.
        let excess = usage.unreserved() - SLACK_BYTES - REQUEST_COPIES * request - usage.reserved / 16;
        let figures = format!("{what} ({way:?}): excess {excess}, request {request}, {usage:?}");
        if std::env::var_os("KVORUM_PEAKS").is_some() {
            eprintln!("{figures}");
        }
        outcome.map_err(|error| format!("{what} ({way:?}): {error}"))?;
        if excess > 0 { Err(figures) } else { Ok(()) }
    }

    fn run_case(&mut self, case: &'static str, way: Way) -> Result<(), String> {
        let (preparation, line) = split(case);
        self.restore(case);
        preparation.iter().for_each(|line| drop(self.endpoint.line(line)));
        let request = self.request(line, way);
        let outcome = self.measure(case, &[request], way);
        for line in case.split(" ; ").filter(|line| command_of(line).is_write()) {
            let names = |key: &str| line.split(' ').any(|word| word == key);
            let only_reads_values = line.contains("STORE ") || line.contains("MERGE new");
            self.intact.retain(|key| !line.starts_with("FLUSH") && (only_reads_values || !names(key)));
            self.endpoint.line("DEL new");
        }
        outcome
    }

    fn check(&mut self, mut attempt: impl FnMut(&mut Fixture) -> Result<(), String>) {
        let failures: Option<Vec<String>> =
            (0..ATTEMPTS).map(|_| attempt(self).err().inspect(|_| self.finish_snapshot())).collect();
        self.failures.extend(failures.and_then(|mut failures| failures.pop()));
    }

    /// Waits for a running snapshot, and postpones the next one.
    fn finish_snapshot(&mut self) {
        kvorum_testkit::wait::blocking("SAVE succeeds", || self.endpoint.send(b"SAVE\r\n").is_ok()).unwrap();
    }

    fn run_section(&mut self, name: &str, ways: &[Way]) {
        for (index, case) in section(name).enumerate().filter(|(_, case)| is_selected(case)) {
            let flags = command_of(split(case).1).flags;
            let ways =
                Vec::from_iter(ways.iter().filter(|way| **way != Way::Script || !flags.has(Flags::NOSCRIPT)));
            // In the gate, the cases take the ways in turn.
            for way in by_stage(vec![ways[index % ways.len()]], ways) {
                self.check(|fixture| fixture.run_case(case, *way));
            }
        }
    }

    fn run_distinct_scripts(&mut self) {
        self.check(|fixture| {
            fixture.data_port.line("SCRIPT FLUSH");
            let script = |n| encode(&expand(&format!("EVAL local~t={{}}`~t[#]={n}` 0"), 1_000));
            fixture.measure("distinct scripts", &Vec::from_iter((0..100).map(script)), Way::DataPort)
        });
    }

    /// These commands must also need little scratch memory, so that they work on values of any size.
    fn run_on_full_server(&mut self) {
        section("full server").for_each(|case| self.restore(case));
        self.data_port.line(&format!("CONFIG SET server-memory {}", repetitions("128mb", "256mb")));
        let mut fillers = 0..;
        for way in WAYS {
            for line in section("full server").filter(|line| is_selected(line)) {
                for bytes in [1 << 20, 4000] {
                    let filler = |n| format!("SETRANGE filler:{n} {bytes} x\r\n");
                    let error =
                        fillers.find_map(|n| self.data_port.send(filler(n).as_bytes()).err()).unwrap();
                    assert!(error.starts_with("-OOM"), "{error}");
                }
                let request = self.request(line, way);
                let client = if way == Way::Endpoint { &mut self.endpoint } else { &mut self.data_port };
                let mut error = None;
                let usage = allocator::measure(self.server.node.memory_pool(), || {
                    error = client.send(&request).err()
                });
                if error.is_some() || usage.scratch > SLACK_BYTES {
                    self.failures.push(format!("{line} ({way:?}) on a full server: {error:?}, {usage:?}"));
                }
            }
        }
    }

    fn finish(self) -> Vec<String> {
        self.runtime.block_on(self.server.stop());
        self.failures
    }
}

fn uncovered_commands() -> Vec<String> {
    let cases = ["commands", "shards"].into_iter().flat_map(section);
    let constant = section("constant").flat_map(|line| line.split(' '));
    let covered: BTreeSet<&str> = cases.map(|case| command_of(split(case).1).name).chain(constant).collect();
    let rows =
        command::data().rows().filter(|row| row.subcommands.is_empty() && !row.name.ends_with("|help"));
    rows.filter(|row| !covered.contains(row.name)).map(|row| format!("{} has no case", row.name)).collect()
}

// This is one test, because the allocations of another one would count.
#[test]
fn every_command_reserves_its_peak() {
    allocator::IS_CLIENT.set(true);
    let uncovered = uncovered_commands();

    let mut standalone = Fixture::start(Mode::Standalone, 1, 2);
    standalone.create_values();
    standalone.run_section("commands", &WAYS);
    standalone.run_distinct_scripts();
    standalone.run_on_full_server();
    let failures = standalone.finish();

    let mut sharded = Fixture::start(Mode::Cluster, 3, 1);
    section("sharded values").for_each(|line| drop(sharded.endpoint.line(line)));
    sharded.run_section("shards", &[Way::Endpoint]);

    let failures = [uncovered, failures, sharded.finish()].concat();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
