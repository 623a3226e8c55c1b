//! Runs reads that the log holds in packed form.

use super::ReplyMeter;
use crate::{ApplyObserver, ReadTerms, Refusal, ShardMachine, Unobserved};
use kvorum_keyspace::scratch::{self, Demand};
use kvorum_keyspace::{ArgVec, Command, Context, Sink, argv, lookup};

impl ShardMachine {
    /// Runs a packed read at the log's clock, without counting it as a use of its keys. `runner` is that of
    /// [`ApplyObserver::runner`]. `out` gets nothing if the read cannot run.
    pub fn probe(&self, (db, packed): (u16, &[u8]), runner: fn(&mut dyn FnMut()), out: &mut dyn Sink) {
        let Some((command, args)) = unpack_read(packed) else { return };
        let terms = ReadTerms { is_counted: false, ..self.terms(self.clock_ms) };
        let is_long = self.is_long(command, db, (&args, None), &mut 0);
        let _ = Context { runner, ..Context::default() }.run(is_long, || {
            scratch::with_demand(Demand::Optional, || self.read_on(terms, db, command, &args, out))
        });
    }

    /// Runs a read of a batch. `work` is that of [`is_long`](Self::is_long).
    pub(super) fn apply_read(
        &self,
        (db, packed): (u16, &[u8]),
        (seed, work): (u64, &mut usize),
        meter: Option<&mut ReplyMeter>,
        observer: &mut dyn ApplyObserver,
    ) {
        let Some((command, args)) = unpack_read(packed) else {
            // A read from a later version counts as the error with which its leader answers at this level.
            if let Some(meter) = meter {
                meter.add(0);
            }
            if observer.read_sink(self).is_some() {
                observer.refused(0, Refusal::NotConfigured);
            }
            return;
        };
        let is_long = self.is_long(command, db, (&args, None), work);
        observer.begins(command, is_long);
        let context = Context { runner: observer.runner(), ..Context::default() };
        let mut discarded = Unobserved;
        let (sink, touches): (&mut dyn Sink, bool) = match observer.read_sink(self) {
            Some(observed) => observed,
            None if meter.is_some() => (&mut discarded, false),
            None => return,
        };
        let terms = ReadTerms { touches, seed: Some(seed), ..self.terms(self.clock_ms) };
        let read = |out: &mut dyn Sink| self.read_on(terms, db, command, &args, out);
        let outcome = context.run(is_long, || match meter {
            // The reply decides which writes run, so it must not depend on this server's free memory.
            Some(meter) => read(&mut meter.around(sink)),
            None => scratch::with_demand(Demand::Optional, || read(sink)),
        });
        if let Err(refusal) = outcome {
            observer.refused(0, refusal);
        }
    }
}

fn unpack_read(mut packed: &[u8]) -> Option<(&'static Command, ArgVec<'_>)> {
    let args = argv::unpack(&mut packed).ok()?;
    let command = lookup(args.first()?)?.resolve(&args).ok()?;
    (command.is_read() && command.check_arity(&args).is_ok() && !command.runs_lua(&args))
        .then_some((command, args))
}
