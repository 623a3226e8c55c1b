//! A Lua debugging session, which takes over its connection and ends it.
//!
//! The script runs on a thread of its own, on a copy of this server's replica. The connection passes it one command
//! for each output that the client has taken, so neither channel holds more than one message.

use crate::command::scripting::script_debug::{DebugRequest, DebugTarget};
use crate::connection::*;
use kvorum_keyspace::{ArgVec, DebugConsole, Error};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;

/// A session without commands ends after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How often a paused script checks its limits, and the connection its port.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Most bytes of debugger commands that wait.
const INPUT_BYTES: usize = 1 << 20;
/// A script pauses after `busy-reply-threshold`, but no later than this.
const LONGEST_RUN: Duration = Duration::from_secs(5);

/// The lines of an output, or the words of a command.
type Message = Vec<Vec<u8>>;

/// The connection's side of a session. Dropping it stops the script.
struct DebugSession {
    commands: Sender<Message>,
    outputs: UnboundedReceiver<Message>,
    /// Returns the last output and the script's reply.
    script: JoinHandle<(Message, Result<Box<BatchOutcome>, Error>)>,
}

impl<R: Backend, S: Socket> Connection<R, S> {
    pub(in crate::connection) async fn debug(
        &mut self,
        request: Result<DebugRequest, Error>,
    ) -> io::Result<()> {
        let (mut lines, reply) = match async { self.start_debugging(request?).await }.await {
            Ok(mut session) => {
                self.relay_commands(&mut session).await?;
                session.script.await?
            }
            // `redis-cli` reports an error only behind the end of a session.
            Err(error) => (Vec::new(), Err(error)),
        };
        lines.push(b"<endsession>".to_vec());
        self.write_lines(&lines);
        match reply {
            // The script's messages and statistics are discarded with its writes.
            Ok(mut reply) => self.out.append(&mut reply),
            Err(error) => self.out.error(error.text()),
        }
        Ok(())
    }

    async fn start_debugging(&mut self, request: DebugRequest) -> Result<DebugSession, Error> {
        let copying =
            self.session.role.debug_target(&self.session, context(&self.shared, &self.replica), &request)?;
        let DebugTarget { copy, port } = copying.await?;
        let mut out = Box::new(BatchOutcome::new(self.client.protocol()));
        out.limit(self.reply_limit(), || self.shared.port.server.allowance.meter());
        out.belongs_to(self.client.id, || port);
        out.user = self.client.if_restricted(Arc::clone);
        out.is_for_endpoint = self.shared.port.role.is_endpoint();
        let port = Arc::clone(&self.shared.port);
        let client = Arc::clone(&self.client);
        let (commands, script_commands) = channel();
        let (script_outputs, outputs) = unbounded_channel();
        let script = tokio::task::spawn_blocking(move || {
            let console = Rc::new(Console::new(script_commands, script_outputs, port.settings.busy_after()));
            let watched = Rc::clone(&console);
            let is_attended = move || watched.is_attended(clock::now());
            let args: ArgVec<'_> = request.args.iter().map(Vec::as_slice).collect();
            let outcome = copy.run(
                (request.command, client.db(), &args),
                console.clone(),
                Box::new(is_attended),
                &mut out,
            );
            for (_, denied) in out.take_denials() {
                port.record_denial(denied, &client);
            }
            (console.last_output.take(), outcome.map(|()| out))
        });
        Ok(DebugSession { commands, outputs, script })
    }

    /// Passes commands and outputs on until the script has ended.
    async fn relay_commands(&mut self, session: &mut DebugSession) -> io::Result<()> {
        let limits = RequestLimits { bulk_bytes: INPUT_BYTES as u64, unauthenticated: false };
        let mut is_paused = false;
        while !self.client.is_killed()
            && !self.client.is_draining.is_on()
            && !self.shared.is_draining()
            && self.decoder.pending_bytes() <= INPUT_BYTES
            && self.wire.flush(&mut self.out, &self.shared.port.stats, wire::GOODBYE_TIMEOUT).await?
        {
            if is_paused && let Some(args) = self.decoder.next(limits).or(Err(io::ErrorKind::InvalidData))? {
                is_paused = false;
                // If the script has ended meanwhile, the other channel says so.
                let _ = session.commands.send(args.iter().map(|arg| arg.to_vec()).collect());
            }
            tokio::select! {
                biased;
                output = session.outputs.recv() => {
                    let Some(lines) = output else { return Ok(()) };
                    self.write_lines(&lines);
                    is_paused = true;
                }
                read = poll_fn(|cx| self.wire.poll_read(cx, &mut self.decoder, &self.shared.port.stats)) => {
                    if read == 0 {
                        break;
                    }
                }
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            if self.out.is_cut() {
                break;
            }
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }

    fn write_lines(&mut self, lines: &[Vec<u8>]) {
        self.out.array(lines.len());
        for line in lines {
            self.out.simple(&String::from_utf8_lossy(line));
        }
    }
}

/// The script's side of a session.
struct Console {
    commands: Receiver<Message>,
    outputs: UnboundedSender<Message>,
    pause_after: Duration,
    last_command: Cell<Instant>,
    last_output: Cell<Message>,
}

impl Console {
    fn new(commands: Receiver<Message>, outputs: UnboundedSender<Message>, busy_after: Duration) -> Console {
        let pause_after = if busy_after.is_zero() { LONGEST_RUN } else { busy_after.min(LONGEST_RUN) };
        Console {
            commands,
            outputs,
            pause_after,
            last_command: Cell::new(clock::now()),
            last_output: Cell::default(),
        }
    }

    fn is_attended(&self, now: Instant) -> bool {
        !self.outputs.is_closed() && now < self.last_command.get() + IDLE_TIMEOUT
    }
}

impl DebugConsole for Console {
    fn send(&self, lines: Message) {
        // The watchdog notices a closed connection.
        let _ = self.outputs.send(lines);
    }

    fn receive(&self) -> Option<Message> {
        let command = self.commands.recv_timeout(CHECK_INTERVAL).ok()?;
        self.last_command.set(clock::now());
        Some(command)
    }

    fn is_overdue(&self) -> bool {
        clock::since(self.last_command.get()) >= self.pause_after
    }

    fn finish(&self, lines: Message) {
        self.last_output.set(lines);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_session_ends() {
        let (outputs, _connection) = unbounded_channel();
        let console = Console::new(channel().1, outputs, LONGEST_RUN);
        assert!(console.is_attended(clock::now()));
        assert!(!console.is_attended(clock::now() + IDLE_TIMEOUT));
    }
}
