//! The clients of a recorded shard. They keep all replies, so that the recorded outcomes can be checked against them.

use anyhow::{Result, bail, ensure};
use kvorum_testkit::{
    client::{blocking::Plain, connection::encode, reply::Reply},
    golden::Subject,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// The arguments of a command, with its name.
pub(super) type Argv = Vec<Vec<u8>>;

/// A command line of plain words.
pub(super) fn words(line: &str) -> Argv {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// Connections to the leader of one shard, by name. The main one has an empty name.
pub(super) struct Clients {
    addr: String,
    connections: BTreeMap<String, Plain>,
    /// How often each reply has arrived.
    pub(super) replies: BTreeMap<Reply, usize>,
    /// The commands that were sent since the caller last emptied this.
    pub(super) sent: Vec<Argv>,
}

impl Clients {
    pub(super) fn new(addr: String) -> Clients {
        Clients { addr, connections: BTreeMap::new(), replies: BTreeMap::new(), sent: Vec::new() }
    }

    /// Opens a named connection to an address, which may be that of another shard.
    pub(super) fn connect(&mut self, name: &str, addr: &str) -> Result<()> {
        let mut connection = Plain::open(addr)?;
        connection.call(&["HELLO", "3"])?;
        self.connections.insert(name.to_owned(), connection);
        Ok(())
    }

    /// Closes all connections.
    pub(super) fn disconnect(&mut self) {
        self.connections.clear();
    }

    fn connection(&mut self, name: &str) -> Result<&mut Plain> {
        if !self.connections.contains_key(name) {
            self.connect(name, &self.addr.clone())?;
        }
        Ok(self.connections.get_mut(name).expect("it was just opened"))
    }

    /// Runs a command line on the main connection.
    pub(super) fn line(&mut self, line: &str) -> Result<Reply> {
        self.call("", &words(line))
    }

    /// Runs command lines one after the other, whatever their replies are.
    pub(super) fn lines(&mut self, lines: &[&str]) -> Result<()> {
        lines.iter().try_for_each(|line| self.line(line).map(drop))
    }

    /// Runs command lines that must not fail.
    pub(super) fn succeed(&mut self, lines: &[&str]) -> Result<()> {
        for line in lines {
            if let Reply::Error(text) = self.line(line)? {
                bail!("{line}: {}", text.escape_ascii());
            }
        }
        Ok(())
    }

    /// Runs reads in a transaction with a write, so that the log holds them.
    pub(super) fn log_reads(&mut self, reads: &[&str]) -> Result<()> {
        self.succeed(&[&["MULTI", "INCR reads"], reads, &["EXEC"]].concat())
    }

    /// Sends commands in one write, so that they share an entry.
    pub(super) fn pipeline(&mut self, commands: &[Argv]) -> Result<Vec<Reply>> {
        self.send("", &commands.iter().flat_map(|argv| encode(argv)).collect::<Vec<u8>>())?;
        commands.iter().map(|_| self.receive("")).collect()
    }

    /// Runs a script. `rest` are the number of keys, the keys and the arguments.
    pub(super) fn eval(&mut self, source: impl AsRef<[u8]>, rest: &str) -> Result<Reply> {
        self.call("", &[vec![b"EVAL".to_vec(), source.as_ref().to_vec()], words(rest)].concat())
    }

    /// Changes a setting of the cluster, and waits until the log of the shard has it.
    pub(super) fn configure(&mut self, name: &str, value: impl std::fmt::Display) -> Result<()> {
        self.succeed(&[&format!("CONFIG SET {name} {value}")])?;
        self.sleep(800);
        Ok(())
    }

    /// Sends a command that has to wait for a key.
    pub(super) fn wait(&mut self, name: &str, line: &str) -> Result<()> {
        self.send(name, &encode(&words(line)))?;
        ensure!(self.connection(name)?.is_silent(Duration::from_millis(100))?, "{line} does not wait");
        Ok(())
    }
}

impl Subject for Clients {
    fn call(&mut self, connection: &str, argv: &[Vec<u8>]) -> Result<Reply> {
        self.sent.push(argv.to_vec());
        self.send(connection, &encode(argv))?;
        self.receive(connection)
    }

    fn sleep(&mut self, ms: u64) {
        std::thread::sleep(Duration::from_millis(ms));
    }

    fn send(&mut self, connection: &str, bytes: &[u8]) -> Result<()> {
        Ok(self.connection(connection)?.send(bytes)?)
    }

    fn receive(&mut self, connection: &str) -> Result<Reply> {
        let reply = self.connection(connection)?.receive()?;
        *self.replies.entry(reply.clone()).or_default() += 1;
        Ok(reply)
    }
}
