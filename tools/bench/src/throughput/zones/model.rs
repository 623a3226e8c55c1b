//! The distances and disks of a cloud, on one machine.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kvorum_testkit::cluster::succeed;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

const PIECE_BYTES: usize = 256 << 10;

/// What each round trip and each fsync take in addition.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Model {
    /// Between any two servers, and between the application and each server
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub(super) round_trip_ms: u64,
    /// Added to each fsync
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub(super) fsync_ms: u64,
}

impl Model {
    pub(super) fn round_trip(self) -> Duration {
        Duration::from_millis(self.round_trip_ms)
    }

    /// An address that leads to `target` from another zone, until this process ends. It has threads of its own, because
    /// the timers of tokio count whole milliseconds.
    pub(super) fn far(self, target: String) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let delay = self.round_trip() / 2;
        let connect = move |client: TcpStream| -> io::Result<()> {
            let server = TcpStream::connect(&target)?;
            for (from, to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
                std::thread::spawn(move || {
                    _ = carry(&from, &to, delay);
                    to.shutdown(Shutdown::Both)
                });
            }
            Ok(())
        };
        // A client whose server is not there yet sees its connection close.
        std::thread::spawn(move || listener.incoming().flatten().for_each(|client| _ = connect(client)));
        Ok(address)
    }

    /// Writes a program into `dir` that runs `program` with slow fsyncs, under the same process ID.
    pub(super) fn on_slow_disk(self, program: &Path, dir: &Path) -> Result<PathBuf> {
        succeed(std::process::Command::new("strace").arg("--version")).context("strace delays the fsyncs")?;
        let path = dir.join(program.file_name().context("the program has no name")?);
        let program = program.canonicalize()?.display().to_string().replace('\'', r"'\''");
        let delay = format!("inject=fsync,fdatasync:delay_enter={}ms", self.fsync_ms);
        // strace slows down every call of a new thread until it makes a traced one. Threads begin with one of the last two.
        let calls = "trace=fsync,fdatasync,set_robust_list,sigaltstack";
        let strace = format!("strace -Df --seccomp-bpf -o /dev/null -e {calls} -e {delay}");
        std::fs::write(&path, format!("#!/bin/sh\nexec {strace} '{program}' \"$@\"\n"))?;
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755))?;
        Ok(path)
    }
}

/// Waits until there are bytes or the time has come. Returns whether there are bytes.
pub(super) fn has_bytes(socket: &TcpStream, until: Option<Instant>) -> io::Result<bool> {
    let left =
        until.and_then(|until| Timespec::try_from(until.saturating_duration_since(Instant::now())).ok());
    Ok(rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(socket, PollFlags::IN)], left.as_ref()))? > 0)
}

/// Passes on the bytes of one direction, and then their end.
fn carry(mut from: &TcpStream, mut to: &TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    rustix::thread::set_current_timer_slack(Some(std::num::NonZero::<u64>::MIN))?;
    let mut buffer = vec![0; PIECE_BYTES];
    let mut in_transit: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    loop {
        while let Some((_, piece)) = in_transit.pop_front_if(|(due, _)| *due <= Instant::now()) {
            to.write_all(&piece)?;
        }
        if has_bytes(from, in_transit.front().map(|(due, _)| *due))? {
            let due = Instant::now() + delay;
            match from.read(&mut buffer)? {
                0 => break,
                bytes => in_transit.push_back((due, buffer[..bytes].to_vec())),
            }
        }
    }
    std::thread::sleep(delay);
    in_transit.into_iter().try_for_each(|(_, piece)| to.write_all(&piece))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_far_server_gets_all_bytes_no_sooner_than_the_distance_allows() {
        let model = Model { round_trip_ms: 20, fsync_ms: 1 };
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client =
            TcpStream::connect(model.far(server.local_addr().unwrap().to_string()).unwrap()).unwrap();
        let sent = Instant::now();
        client.write_all(b"hello").unwrap();
        drop(client);
        assert_eq!(io::read_to_string(server.accept().unwrap().0).unwrap(), "hello");
        assert!(sent.elapsed() >= model.round_trip() / 2);
    }
}
