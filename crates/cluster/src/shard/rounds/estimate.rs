//! Predicts the cost of a part. Once it is decided, it runs whole, however long that takes and however large its replies are.

use crate::shard::sessions::ReplyMeter;
use crate::{BATCH_REPLY_BYTES, ReadTerms, ShardMachine, Unobserved};
use kvorum_keyspace::command::{transaction, work};
use kvorum_keyspace::{Args, Command, Flags};
use std::collections::BTreeMap;

/// A part takes no more than this, in the elements of [`work`].
const PART_WORK: usize = 4 * work::SHORT;
/// A write need not return the value that it uses, so a large one must not keep it out of all rounds.
const LARGEST_GUESS: usize = BATCH_REPLY_BYTES / 4;

struct Estimate<'a> {
    machine: &'a ShardMachine,
    work: usize,
    reply_bytes: usize,
    /// What the earlier commands add to each key, unless that is little.
    added_bytes: BTreeMap<Vec<u8>, usize>,
}

impl ShardMachine {
    /// Whether these commands with their databases would cost no more than an ordinary batch, if they ran now.
    pub fn fits_part<'a, A: AsRef<[&'a [u8]]>>(
        &self,
        mut commands: impl Iterator<Item = (&'static Command, u16, A)>,
    ) -> bool {
        let mut estimate = Estimate { machine: self, work: 0, reply_bytes: 0, added_bytes: BTreeMap::new() };
        commands.all(|(command, db, args)| {
            if db < self.keyspace.databases() {
                estimate.add(command, db, args.as_ref());
            }
            estimate.fits()
        })
    }
}

impl Estimate<'_> {
    fn fits(&self) -> bool {
        self.work <= PART_WORK && self.reply_bytes <= BATCH_REPLY_BYTES
    }

    fn add(&mut self, command: &Command, db: u16, args: Args<'_>) {
        if command.transaction {
            return transaction::for_each_command(args, &mut |command, args| self.add(command, db, args));
        }
        let machine = self.machine;
        let reader = || machine.keyspace.reader(db, machine.clock_ms, machine.clock_ms);
        let own_work = command.estimate(args, reader);
        self.work = self.work.saturating_add(own_work);
        if !self.fits() {
            return;
        }
        let is_plain_read = command.is_read() && !command.runs_lua(args);
        let mut added_bytes = 0;
        if is_plain_read {
            self.reply_bytes += self.measure(command, db, args);
        } else if command.flags.has(Flags::BYTE_OFFSET) || command.flags.has(Flags::BIT_OFFSET) {
            added_bytes = own_work * work::BYTES;
        }
        if command.is_write() {
            added_bytes += args.iter().skip(2).map(|arg| arg.len()).sum::<usize>();
        }
        let may_return_value =
            !is_plain_read && !command.flags.has(Flags::MODULE) && !command.flags.has(Flags::BIT_OFFSET);
        for (index, accesses) in command.accesses(args) {
            let key = args[index];
            if accesses.contains("access") && (is_plain_read || may_return_value) {
                self.reply_bytes += self.added_bytes.get(key).copied().unwrap_or(0);
                if may_return_value {
                    self.reply_bytes += work::element_bytes(&reader(), key).min(LARGEST_GUESS);
                }
            }
            if added_bytes > work::BYTES {
                *self.added_bytes.entry(key.to_vec()).or_default() += added_bytes;
            }
        }
    }

    fn measure(&self, read: &Command, db: u16, args: Args<'_>) -> usize {
        let terms =
            ReadTerms { is_counted: false, is_stale: true, ..self.machine.terms(self.machine.clock_ms) };
        let mut meter = ReplyMeter::default();
        let _ = self.machine.read_on(terms, db, read, args, &mut meter.around(&mut Unobserved));
        meter.bytes()
    }
}
