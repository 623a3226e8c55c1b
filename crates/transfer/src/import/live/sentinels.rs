//! Asks the Sentinels of a source which server is its master.
//!
//! The Sentinel that runs a failover knows of it seconds before the others, so every question goes to all of them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use kvorum_resp::client::Reply;

use super::threads::in_parallel;
use crate::error::{Error, Result, ServerError, SourceError};
use crate::net::access::{Access, Address, Secret, Url};
use crate::net::connection::Connection;
use crate::net::info::Info;
use crate::report::note;

/// A Sentinel that hangs must not delay the cutover for long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_SENTINELS: usize = 32;
const PASSWORD_VARIABLE: &str = "KVORUM_SOURCE_SENTINEL_PASSWORD";

#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "A source behind Redis Sentinel")]
pub(in crate::import) struct SentinelArgs {
    /// Name of the master, if --from is a Sentinel that monitors several
    #[arg(long, value_name = "NAME")]
    sentinel_master: Option<String>,
    /// ACL user of the Sentinels. If their password is not the master's, set KVORUM_SOURCE_SENTINEL_PASSWORD
    #[arg(long, value_name = "NAME")]
    sentinel_user: Option<String>,
}

/// The Sentinels of one master.
pub(in crate::import) struct Sentinels {
    /// Those that answered at the start.
    addresses: Vec<Address>,
    access: Access,
    name: String,
    /// The highest configuration epoch so far. A Sentinel with a lower one has missed a failover.
    epoch: AtomicU64,
}

/// What the Sentinels say together.
pub(super) struct Verdict {
    pub(super) master: Address,
    /// Whether a majority has answered, and none of them is in the middle of a failover.
    pub(super) is_settled: bool,
}

/// What one of them says.
struct Answer {
    master: Address,
    epoch: u64,
    is_failing_over: bool,
}

impl Sentinels {
    /// `None` if the address is not a Sentinel's. `data` is the access to the master.
    pub(super) fn discover(url: &Url, data: &Access, args: &SentinelArgs) -> Result<Option<Sentinels>> {
        let name = args.sentinel_master.clone().or_else(|| url.master_name.clone());
        let mut addresses = vec![url.address.clone()];
        addresses.extend(url.other_addresses.iter().filter(|_| name.is_some()).cloned());
        let mut found = Err(Error::from(SourceError::NoSentinel(url.address.clone())));
        for address in &addresses {
            found = found.or_else(|_| log_in(address, data, args));
        }
        let (mut connection, access) = match found {
            Err(Error::Source(SourceError::NoSentinel(_) | SourceError::SentinelLogin(_)))
                if name.is_none() =>
            {
                return Ok(None);
            }
            found => found?,
        };
        let name = choose_master(&mut connection, name)?;
        let others = connection.call_if_allowed(&["SENTINEL", "SENTINELS", &name])?.unwrap_or(Reply::Null);
        for other in
            others.elements().iter().filter_map(|other| address(field(other, "ip"), field(other, "port")))
        {
            if addresses.len() < MAX_SENTINELS && !addresses.contains(&other) {
                addresses.push(other);
            }
        }
        let mut sentinels = Sentinels { addresses, access, name, epoch: AtomicU64::default() };
        let mut answers = in_parallel(&sentinels.addresses, |address| sentinels.ask_one(address)).into_iter();
        sentinels.addresses.retain(|address| {
            answers.next().is_some_and(|answer| answer.is_ok()) || *address == connection.address
        });
        let master = sentinels.ask()?.master;
        note(format_args!(
            "Following the master {} at {master}, as its Sentinels report it.",
            sentinels.name
        ));
        Ok(Some(sentinels))
    }

    /// Fails unless one of them has a current answer.
    pub(super) fn ask(&self) -> Result<Verdict> {
        let mut answers = Vec::new();
        let mut failure = Error::from(ServerError::SentinelsUnsettled);
        for outcome in in_parallel(&self.addresses, |address| self.ask_one(address)) {
            match outcome {
                Ok(answer) => answers.push(answer),
                Err(error) => failure = error,
            }
        }
        let is_settled =
            2 * answers.len() > self.addresses.len() && !answers.iter().any(|answer| answer.is_failing_over);
        let newest = answers.into_iter().max_by_key(|answer| answer.epoch).ok_or(failure)?;
        if newest.epoch < self.epoch.fetch_max(newest.epoch, Relaxed) {
            return Err(ServerError::SentinelsUnsettled.into());
        }
        Ok(Verdict { master: newest.master, is_settled })
    }

    fn ask_one(&self, sentinel: &Address) -> Result<Answer> {
        let mut connection = Connection::open_within(sentinel, &self.access, ANSWER_TIMEOUT)?;
        let state = connection.call(&["SENTINEL", "MASTER", &self.name])?;
        // Until a failover has ended, the state has the new epoch beside the old address.
        let named = connection.call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", &self.name])?;
        Ok(Answer {
            master: address(named.element(0), named.element(1)).ok_or(ServerError::SentinelsUnsettled)?,
            epoch: field(&state, "config-epoch").integer().unwrap_or(0),
            is_failing_over: field(&state, "flags").text().contains("failover_in_progress"),
        })
    }
}

/// Sentinels have a password of their own, that of the master, or none.
fn log_in(address: &Address, data: &Access, args: &SentinelArgs) -> Result<(Connection, Access)> {
    let own_password =
        std::env::var(PASSWORD_VARIABLE).ok().filter(|password| !password.is_empty()).map(Secret);
    let candidates = if own_password.is_some() || args.sentinel_user.is_some() {
        vec![data.with_login(args.sentinel_user.clone(), own_password.or_else(|| data.current_password()))]
    } else {
        vec![data.clone(), data.with_login(None, None)]
    };
    for access in candidates {
        let opened = Connection::open(address, &access);
        match opened.and_then(|mut open| Ok((Info::read(&mut open, &["server"])?, open))) {
            Ok((info, connection)) => {
                let mode = info.text("redis_mode").or(info.text("server_mode"));
                if mode != Some("sentinel") {
                    return Err(SourceError::NoSentinel(address.clone()).into());
                }
                return Ok((connection, access));
            }
            Err(error) if error.reply().is_none() => return Err(error),
            Err(_) => {}
        }
    }
    Err(SourceError::SentinelLogin(address.clone()).into())
}

/// Without a name, the Sentinel must have only one master.
fn choose_master(sentinel: &mut Connection, wanted: Option<String>) -> Result<String> {
    if let Some(name) = wanted.as_deref()
        && sentinel.call_if_allowed(&["SENTINEL", "MASTER", name])?.is_some()
    {
        return Ok(name.to_owned());
    }
    let masters = sentinel.call(&["SENTINEL", "MASTERS"])?;
    let names = Vec::from_iter(masters.elements().iter().map(|master| field(master, "name").text()));
    match &names[..] {
        [only] if wanted.is_none() => Ok(only.clone()),
        _ => Err(SourceError::SentinelMaster { sentinel: sentinel.address.clone(), names }.into()),
    }
}

/// A value in a list of names and values.
fn field<'a>(fields: &'a Reply, name: &str) -> &'a Reply {
    let pairs = fields.elements().as_chunks::<2>().0;
    pairs.iter().find(|[own, _]| own.bytes() == name.as_bytes()).map_or(&Reply::Null, |[_, value]| value)
}

fn address(host: &Reply, port: &Reply) -> Option<Address> {
    Some(Address { host: host.text(), port: port.integer()? })
}
