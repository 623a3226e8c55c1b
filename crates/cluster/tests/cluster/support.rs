//! Clusters for tests, and a sink that renders replies.

use kvorum_cluster::{
    ApplyObserver, Configure, Create, Durability, EntryBuilder, FEATURE_LEVEL, Header, Leaders, MetaCommand,
    MetaMachine, Mode, MoveEnd, NewServer, Refusal, ReplicaId, ServerId, ShardId, ShardMachine, Successor,
    Topology, TopologyError, Transfer, View,
};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Budget, Clients, Halt, Sink, Supervisor, Surroundings, argv, lookup};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

/// Servers 1 to `servers` on 127.0.0.1 from port 7100 on. Each shard has replicas on up to three servers.
pub(crate) fn create(servers: u64, shards: u16, mode: Mode) -> Create {
    Create {
        level: 1,
        cluster_id: "test".to_owned(),
        mode,
        durability: Durability::QuorumFsync,
        databases: if mode == Mode::Standalone { 16 } else { 1 },
        shards,
        replicas: u16::try_from(servers.min(3)).unwrap(),
        hash_seed: [7; 16],
        id_seed: 42,
        servers: (1..=servers)
            .map(|id| NewServer {
                id: ServerId(id),
                host: "127.0.0.1".to_owned(),
                base_port: 7000 + 100 * u16::try_from(id).unwrap(),
                peer: None,
                zone: None,
            })
            .collect(),
    }
}

pub(crate) fn created(create: Create) -> MetaMachine {
    let mut meta = MetaMachine::new();
    meta.advance(0).unwrap();
    meta.apply(1, &MetaCommand::Create(create).encode()).unwrap();
    meta
}

pub(crate) fn topology(servers: u64, shards: u16, mode: Mode) -> Arc<Topology> {
    created(create(servers, shards, mode)).topology().unwrap()
}

/// A cluster of the newest level.
pub(crate) fn growing(servers: u64, shards: u16) -> Topology {
    let create = Create { level: FEATURE_LEVEL, ..create(servers, shards, Mode::Cluster) };
    Topology::clone(&created(create).topology().unwrap())
}

/// The topology after a command that changes it.
pub(crate) fn after(topology: &Topology, command: &MetaCommand) -> Topology {
    MetaCommand::decode(&command.encode()).unwrap().applied_to(topology).unwrap().unwrap()
}

/// The topology with one more shard.
pub(crate) fn with_next_shard(topology: &Topology) -> Topology {
    after(topology, &topology.next_shard(1000 + topology.version, &[]).unwrap())
}

/// The topology after a shard has given its slots to another one, and is removed.
pub(crate) fn without_shard(topology: &Topology, shard: u16) -> Topology {
    let source = ShardId(shard);
    let slots = topology.shard(source).unwrap().slots.clone();
    let target = topology.shards.iter().find(|other| other.id != source).unwrap().id;
    let transfers = Vec::from_iter((!slots.is_empty()).then_some(Transfer { slots, source, target }));
    let mut topology = after(
        topology,
        &MetaCommand::MoveSlots { transfers, bandwidth: 0, may_evict: false, leaving: Some(source) },
    );
    if let Some(id) = topology.moves.queue.last().map(|it| it.id) {
        topology = after(&topology, &MetaCommand::EndMove { id, end: MoveEnd::Finished });
    }
    after(&topology, &MetaCommand::RemoveShard { shard: source })
}

/// Three servers and three shards, whose preferred leaders lead in terms 1, 2 and 3.
pub(crate) fn view() -> View {
    let topology = topology(3, 3, Mode::Cluster);
    let mut leaders = Leaders::default();
    for shard in &topology.shards {
        leaders.announce(shard.id, u64::from(shard.id.0) + 1, shard.replicas[0].id);
    }
    View { topology, leaders, silent: Default::default(), outage: Default::default() }
}

/// The view after these servers went down.
pub(crate) fn with_down(view: &View, down: &[u64]) -> View {
    let mut layout = view.topology.layout().clone();
    for id in down {
        layout.servers.get_mut(&ServerId(*id)).unwrap().up = false;
    }
    View {
        topology: Arc::new(Topology::new(layout).unwrap()),
        leaders: view.leaders.clone(),
        silent: Default::default(),
        outage: Default::default(),
    }
}

/// The replica of a shard on a server.
pub(crate) fn replica(view: &View, shard: u16, server: u64) -> ReplicaId {
    view.topology.shard(ShardId(shard)).unwrap().replica_on(ServerId(server)).unwrap().id
}

pub(crate) fn pack(words: &str) -> Vec<u8> {
    let words: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
    let mut packed = Vec::new();
    argv::pack(&mut packed, words.into_iter());
    packed
}

/// Renders replies in the manner of RESP3, one line per reply.
#[derive(Default, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rendered(pub(crate) Vec<String>);

impl Rendered {
    fn line(&mut self, kind: char, text: impl std::fmt::Display) {
        self.0.push(format!("{kind}{text}"));
    }
}

impl Sink for Rendered {
    fn simple(&mut self, text: &str) {
        self.line('+', text);
    }
    fn error(&mut self, text: &[u8]) {
        self.line('-', String::from_utf8_lossy(text));
    }
    fn int(&mut self, value: i64) {
        self.line(':', value);
    }
    fn bulk(&mut self, bytes: &[u8]) {
        self.line('$', bytes.escape_ascii());
    }
    fn null(&mut self) {
        self.line('_', "");
    }
    fn null_array(&mut self) {
        self.line('_', "");
    }
    fn array(&mut self, len: usize) {
        self.line('*', len);
    }
    fn map(&mut self, len: usize) {
        self.line('%', len);
    }
    fn set(&mut self, len: usize) {
        self.line('~', len);
    }
    fn double(&mut self, value: f64) {
        self.line(',', value);
    }
    fn boolean(&mut self, value: bool) {
        self.line('#', value);
    }
    fn verbatim(&mut self, _: &str, text: &[u8]) {
        self.line('=', text.escape_ascii());
    }
}

impl Clients for Rendered {
    fn reply_to(&mut self, _: u64) -> &mut dyn Sink {
        self
    }

    fn served(&mut self, _: u64) {}
}

impl ApplyObserver for Rendered {
    fn sink(&mut self, _: usize, _: &ShardMachine) -> &mut dyn Sink {
        self
    }

    fn refused(&mut self, _: usize, refusal: Refusal) {
        self.line('-', format_args!("{refusal:?}"));
    }
}

/// A server that halts a script after some work.
struct Impatient {
    work: Cell<u64>,
    halt: Halt,
}

impl Surroundings for Impatient {
    fn check(&self, work: u64) -> Result<(), Halt> {
        self.work.set(self.work.get().checked_sub(work).ok_or(self.halt)?);
        Ok(())
    }

    fn now_us(&self) -> u64 {
        1
    }

    fn holds_lock(&self) -> bool {
        false
    }

    fn is_stale(&self) -> bool {
        false
    }

    fn leads(&self) -> bool {
        true
    }
}

/// A supervisor that halts for this reason after so much work. A command counts for 100.
pub(crate) fn halting(work: u64, halt: Halt) -> Rc<Supervisor> {
    Supervisor::new(Impatient { work: work.into(), halt })
}

/// A replica of a standalone shard, by default at the newest level.
pub(crate) struct Standalone {
    pub(crate) machine: ShardMachine,
    /// The budget of the next entries.
    pub(crate) budget: Budget,
    pub(crate) level: u16,
    pub(crate) clock_ms: u64,
}

impl Standalone {
    pub(crate) fn new() -> Standalone {
        Standalone::at_level(FEATURE_LEVEL)
    }

    pub(crate) fn at_level(level: u16) -> Standalone {
        let topology = topology(1, 1, Mode::Standalone);
        let mut shard =
            Standalone { machine: ShardMachine::new(), budget: Budget::NONE, level, clock_ms: 1_000_000 };
        shard.apply(|entry| _ = entry.configure(&Configure::of(&topology, &topology.shards[0])));
        shard
    }

    fn header(&self) -> Header {
        Header {
            feature_level: self.level,
            clock_ms: self.clock_ms,
            seed: 1,
            out_of_memory: false,
            budget: self.budget,
        }
    }

    /// Tries a command that runs Lua. Returns its reply and the parts of its entry.
    pub(crate) fn try_script(&mut self, words: &[&str]) -> (Vec<String>, Vec<u8>) {
        let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let (command, header, mut replies) =
            (lookup(args[0]).unwrap().resolve(&args).unwrap(), self.header(), Rendered::default());
        let mut trial = self.machine.trial(header, |work| work());
        trial.script((command, 0, &args), &halting(1 << 30, Halt::Time), &mut replies).unwrap();
        (replies.0, trial.finish().parts().to_vec())
    }

    /// Tries such a command, and applies its writes. Returns its reply.
    pub(crate) fn script(&mut self, words: &[&str]) -> Vec<String> {
        let (replies, parts) = self.try_script(words);
        let next = self.machine.applied().unwrap() + 1;
        self.apply(|entry| _ = entry.guard(next, 0).extend(&parts));
        replies
    }

    /// Applies an entry with these parts. Returns the replies.
    pub(crate) fn apply(&mut self, parts: impl FnOnce(&mut EntryBuilder)) -> Vec<String> {
        let mut entry = EntryBuilder::new(self.header());
        parts(&mut entry);
        let (index, mut replies) = (self.machine.applied().map_or(0, |last| last + 1), Rendered::default());
        self.machine.apply(index, 1, &entry.finish(), &mut replies).unwrap();
        replies.0
    }

    /// Applies commands as one entry.
    pub(crate) fn run(&mut self, commands: &[impl AsRef<str>]) -> Vec<String> {
        self.apply(|entry| commands.iter().for_each(|command| _ = entry.command(0, &pack(command.as_ref()))))
    }

    /// Advances the clock, and applies a tick.
    pub(crate) fn tick(&mut self, elapsed_ms: u64) -> Vec<String> {
        self.clock_ms += elapsed_ms;
        self.apply(|entry| _ = entry.tick(100))
    }

    /// Applies a transaction with these commands.
    pub(crate) fn exec(&mut self, mut transaction: Transaction, commands: &[&str]) -> Vec<String> {
        for command in commands {
            let args: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
            transaction.push(kvorum_keyspace::lookup(args[0]).unwrap(), 0, &args);
        }
        let mut packed = Vec::new();
        argv::pack(&mut packed, transaction.command().1.iter().copied());
        self.apply(|entry| _ = entry.command(0, &packed))
    }

    /// Goes on with the state that a snapshot gives.
    pub(crate) fn reload(&mut self) {
        let mut bytes = Vec::new();
        self.machine.snapshot().write(&mut bytes).unwrap();
        self.machine = ShardMachine::restore(&mut bytes.as_slice()).unwrap();
    }
}

/// The topology after a disaster recovery onto server 1.
pub(crate) fn recovered(topology: &Topology) -> Result<Topology, TopologyError> {
    let server = NewServer::at(ServerId(0), topology.servers[&ServerId(1)].location());
    topology.succeeded_by(Successor {
        cluster_id: "new".to_owned(),
        id_seed: 1,
        server,
        server_hex: "0".repeat(40),
        at_ms: 0,
    })
}
