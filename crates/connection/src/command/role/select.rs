//! The databases that a client may select. A client that has ignored a rejected SELECT must not use the database
//! that it is still in.

use crate::adaptations::ONE_DATABASE;
use crate::command::session::{Multi, Session};
use crate::command::{lists_settings, selects_database};
use crate::port::{Port, PortContext};
use crate::stats::notices::Notice;
use kvorum_cluster::Mode;
use kvorum_config::EndpointTopology;
use kvorum_keyspace::command::integer;
use kvorum_keyspace::{Args, Command, Error, Flags, Outcome, other_database};

const WRONG_DATABASE: Error = Error::new(
    "ERR the last SELECT of this connection was rejected, so this command would use another database; select a \
     database that exists, or database 0 to keep using the keys that this client has written there",
);
const NOT_IN_CLUSTER: Error = Error::new("ERR SELECT is not allowed in cluster mode");
const NOT_ENABLED: Error = Error::new(
    "ERR SELECT is not allowed in cluster mode until `kvorum cluster upgrade --finish` adds databases 1 to 15",
);

impl Session {
    /// The number of databases that the client sees. Cluster clients would route a pinned database by key.
    pub fn databases(&self, context: PortContext<'_>) -> u16 {
        let routes_by_key = context.mode() == Mode::Cluster && self.reach.is_seed_node();
        match routes_by_key {
            true => 1,
            false if self.sees_pinned_databases => context.all_databases(),
            false => context.databases(),
        }
    }

    /// Whether [`ONE_DATABASE`] applies to a request.
    pub(crate) fn sees_one_database(
        &self,
        command: &Command,
        args: Args<'_>,
        context: PortContext<'_>,
    ) -> bool {
        lists_settings(command)
            && matches!(args, [_, _, name] if name.eq_ignore_ascii_case(b"databases"))
            && context.port.role.is_endpoint()
            && context.port.settings.endpoint_topology.get() == EndpointTopology::Full
            && context.mode() == Mode::Cluster
            && self.client.with_profile(|profile| ONE_DATABASE.applies_to(&profile.lib_name))
    }

    /// The database that SELECT with this argument chooses.
    pub(crate) fn database(&self, index: &[u8], context: PortContext<'_>) -> Result<u16, Error> {
        const RANGE: Error =
            Error::new("ERR value is out of range, value must between -2147483648 and 2147483647");
        let index = i32::try_from(integer(index)?).map_err(|_| RANGE)?;
        let databases = self.databases(context);
        if context.mode() == Mode::Cluster && databases == 1 && index != 0 {
            let may_get_more = self.reach.checks_slots() && !self.reach.is_seed_node();
            return Err(if may_get_more { NOT_ENABLED } else { NOT_IN_CLUSTER });
        }
        let db = u16::try_from(index).ok().filter(|db| *db < databases);
        db.ok_or(Error::new("ERR DB index is out of range"))
    }

    /// Rejects a SELECT in a transaction if it would lead to a database that may be on another shard.
    pub(crate) fn check_queued_select(&self, index: &[u8], context: PortContext<'_>) -> Outcome {
        let leaves = || self.database(index, context).is_ok_and(|db| db != self.client.db());
        if self.reach.checks_slots() && leaves() {
            return Err(other_database("SELECT of another database in a transaction"));
        }
        Ok(())
    }

    /// A SELECT has failed. One of the current database leaves the client where it wants to be.
    #[cold]
    pub(crate) fn reject_select(&mut self, args: Args<'_>, port: &Port) {
        if args.get(1).and_then(|db| integer(db).ok()) == Some(self.client.db().into()) {
            self.has_rejected_select = false;
        } else {
            self.guard_database(port);
        }
    }

    /// The client may believe that it is in another database. A data port ignores that, as Redis does, if
    /// `endpoint-strict-select` is off, or if its clients have always seen a Redis Cluster.
    pub(crate) fn guard_database(&mut self, port: &Port) {
        let is_like_redis = || !port.settings.endpoint_strict_select.get() || was_created_as_cluster(port);
        if self.reach.is_replica() && is_like_redis() {
            return;
        }
        self.has_rejected_select = true;
        if !self.lacks_password(port) {
            self.report(Notice::RejectedSelect, port);
        }
    }

    /// A transaction is aborted by an error, and any SELECT in it with it.
    pub(crate) fn reject_queued_selects(&mut self, multi: &Multi, port: &Port) {
        for (_, args) in multi.commands.iter().filter(|(command, _)| selects_database(command)) {
            self.reject_select(&[&args[0], &args[1]], port);
        }
    }

    /// Rejects a command that must not run in the wrong database.
    #[inline]
    pub(crate) fn check_database(&self, command: &Command, port: &Port) -> Outcome {
        // MIGRATE is a write that the server runs itself.
        let uses_data = || command.is_read() || command.is_write() || command.flags.has(Flags::WRITE);
        let is_strict = || port.settings.endpoint_strict_select.get() && uses_data();
        if self.has_rejected_select && (command.flags.has(Flags::FLUSHES_DATABASE) || is_strict()) {
            Err(WRONG_DATABASE)
        } else {
            Ok(())
        }
    }
}

fn was_created_as_cluster(port: &Port) -> bool {
    let view = port
        .server
        .all_ports
        .endpoint()
        .and_then(|endpoint| endpoint.backend())
        .map(|replica| replica.view());
    view.is_some_and(|view| view.topology.mode == Mode::Cluster && !view.topology.is_converted())
}
