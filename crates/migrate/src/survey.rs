//! Reads the old directories of a cluster completely, and decides what the new ones get.
//!
//! Of the copies of a group, the one that reaches farthest has every committed entry that any of them has, because Raft
//! elects leaders by the same rule. If a server is lost, the copies must be a majority of the group's voters. Then one of
//! them has each committed entry.

use crate::directory::Directory;
use crate::error::{MigrateError, Result, damaged, unusable};
use crate::old::{self, GroupCopy, Identity, Meta, Strings, Voters};
use crate::{export, topology};
use kvorum_cluster::{Address, ServerId, Shard, Topology, spread};
use kvorum_raft::Reached;
use std::collections::{BTreeMap, BTreeSet};

const META_GROUP: u64 = 0;

/// The directory of a server that belongs to a cluster, or did.
pub(crate) struct Source<'a> {
    pub(crate) dir: &'a Directory,
    cluster_id: &'a str,
    server_hex: &'a str,
    data: old::Server,
}

/// The directories of one cluster, by server.
pub(crate) type Sources<'a> = BTreeMap<ServerId, Source<'a>>;

/// What the new directories get.
pub(crate) struct Survey<'a> {
    pub(crate) topology: Topology,
    pub(crate) meta_voters: BTreeSet<ServerId>,
    /// In the order of the topology.
    pub(crate) shards: Vec<ShardSurvey<'a>>,
}

/// Where the data of a shard are.
pub(crate) struct ShardSurvey<'a> {
    /// The copy that reaches farthest; `None` when the shard's group was never founded.
    pub(crate) best: Option<(&'a Directory, GroupCopy<'a>)>,
    pub(crate) keys: u64,
    pub(crate) snapshot_bytes: u64,
    /// Why acknowledged writes may be missing, although no server is lost.
    pub(crate) doubts: Vec<String>,
}

/// Opens the directories that belong to a cluster, which must be the same one.
pub(crate) fn open<'a>(dirs: &'a [Directory], identities: &'a [Identity]) -> Result<Sources<'a>> {
    let members = dirs.iter().zip(identities);
    let members = members.filter_map(|(dir, identity)| Some((dir, identity, identity.cluster.as_ref()?)));
    let mut sources = Sources::new();
    let mut first = None;
    for (dir, identity, membership) in members {
        let this = (dir.path.clone(), membership.cluster_id.clone());
        let one = first.get_or_insert_with(|| this.clone());
        if one.1 != this.1 {
            return Err(MigrateError::TwoClusters { one: one.clone(), other: this });
        }
        let source = Source {
            dir,
            cluster_id: &membership.cluster_id,
            server_hex: &identity.server_hex,
            data: old::Server::open(&dir.path)?,
        };
        let server = membership.server_id;
        if let Some(one) = sources.insert(server, source) {
            return Err(MigrateError::ServerTwice { server, one: one.dir.path.clone(), other: this.0 });
        }
    }
    Ok(sources)
}

/// Fails unless each server, given with its address, has a directory or is lost, and not both.
pub(crate) fn check_complete(
    servers: &BTreeMap<ServerId, String>,
    is_here: impl Fn(ServerId) -> bool,
    lost: &BTreeSet<ServerId>,
) -> Result<()> {
    if let Some(&server) = lost.iter().find(|server| is_here(**server)) {
        return Err(MigrateError::NotLost {
            server,
            reason: "the server's directory was also given as an argument",
        });
    }
    if let Some(&server) = lost.iter().find(|server| !servers.contains_key(server)) {
        return Err(MigrateError::NotLost { server, reason: "the cluster has no such server" });
    }
    match servers.iter().find(|(server, _)| !is_here(**server) && !lost.contains(server)) {
        Some((&server, address)) => Err(MigrateError::Missing { server, address: address.clone() }),
        None => Ok(()),
    }
}

/// The servers of a topology, with the addresses by which an operator knows them.
pub(crate) fn addresses(topology: &Topology) -> BTreeMap<ServerId, String> {
    let servers = topology.servers.values();
    servers.map(|server| (server.id, Address::new(&server.host, server.base_port).to_string())).collect()
}

impl<'a> Survey<'a> {
    pub(crate) fn of(sources: &'a Sources<'a>, lost: &BTreeSet<ServerId>) -> Result<Survey<'a>> {
        let (_, meta) = farthest(sources, META_GROUP)?.ok_or(MigrateError::NoTopology)?;
        let (Meta { topology: old }, voters) = meta.replay()?;
        let old = old.ok_or(MigrateError::NoTopology)?;
        sources.iter().try_for_each(|(server, source)| check_identity(&old, *server, source))?;
        check_complete(&addresses(&old), |server| sources.contains_key(&server), lost)?;

        let topology =
            topology::converted(&old, lost).map_err(|error| MigrateError::Unfit(error.to_string()))?;
        let old_voters = voters.iter().flatten().copied().map(ServerId).collect();
        let meta_voters = spread::meta_voters(&topology, &old_voters);
        let mut sets = voters;
        sets.push(meta_voters.iter().map(|server| server.0).collect());
        if !lost.is_empty() && !is_majority(&sets, |server| sources.contains_key(&ServerId(server))) {
            return Err(MigrateError::NoMajority { group: "the meta group".to_owned(), doubts: Vec::new() });
        }
        let shards = topology.shards.iter().map(|shard| ShardSurvey::of(sources, &topology, shard, lost));
        Ok(Survey { shards: shards.collect::<Result<_>>()?, topology, meta_voters })
    }
}

impl<'a> ShardSurvey<'a> {
    fn of(
        sources: &'a Sources<'a>,
        topology: &Topology,
        shard: &Shard,
        lost: &BTreeSet<ServerId>,
    ) -> Result<ShardSurvey<'a>> {
        let best = farthest(sources, shard.group)?;
        let (state, voters) = match &best {
            Some((_, copy)) => copy.replay::<old::Shard>()?,
            None => Default::default(),
        };
        let hash_seed = hex::encode(topology.hash_seed);
        if let Some((dir, _)) =
            best.as_ref().filter(|_| state.hash_seed.is_some_and(|seed| seed != hash_seed))
        {
            return Err(unusable(
                &dir.path,
                format!("the data of shard {} belongs to another cluster", shard.id),
            ));
        }

        let boot_id = kvorum_node::boot_id();
        let (mut sound, mut doubts) = (BTreeSet::new(), Vec::new());
        for Source { dir, data, .. } in sources.values() {
            match data.doubt(shard.group, &boot_id) {
                Some(doubt) => doubts.push(format!("{}: {doubt}", dir.path.display())),
                None => sound.extend(data.replica(shard.group).map(|replica| replica.0)),
            }
        }
        let is_complete = is_majority(&voters, |replica| sound.contains(&replica));
        let remaining = shard.replicas.iter().filter(|replica| !lost.contains(&replica.server)).count();
        if remaining <= shard.replicas.len() / 2 || !lost.is_empty() && !is_complete {
            return Err(MigrateError::NoMajority { group: format!("shard {}", shard.id), doubts });
        }
        Ok(ShardSurvey {
            best,
            keys: state.strings.keys().count() as u64,
            snapshot_bytes: export::snapshot_bytes(&state.strings),
            doubts: if is_complete { Vec::new() } else { doubts },
        })
    }

    /// Reads the data again, and returns them with the position of their last entry.
    pub(crate) fn read(&self) -> Result<(Strings, Reached)> {
        let Some((_, copy)) = &self.best else {
            return Ok((Strings::default(), Reached { term: 1, index: 0 }));
        };
        // The first entry of a group has term 0, in which no leader can be.
        let at = Reached { term: copy.reached.term.max(1), ..copy.reached };
        Ok((copy.replay::<old::Shard>()?.0.strings, at))
    }
}

/// Checks all copies of a group, and returns the one that reaches farthest.
fn farthest<'a>(sources: &'a Sources<'a>, group: u64) -> Result<Option<(&'a Directory, GroupCopy<'a>)>> {
    let mut copies = Vec::new();
    for Source { dir, data, .. } in sources.values().rev() {
        copies.extend(data.copy(group)?.map(|copy| (*dir, copy)));
    }
    // Of equal copies this is the last, which is on the server with the lowest id.
    Ok(copies.into_iter().max_by_key(|(_, copy)| copy.reached))
}

fn is_majority(voters: &Voters, counts: impl Fn(u64) -> bool) -> bool {
    let has_majority =
        |set: &BTreeSet<u64>| set.iter().filter(|voter| counts(**voter)).count() > set.len() / 2;
    !voters.is_empty() && voters.iter().all(has_majority)
}

/// Checks an identity against the topology, because the old file has no checksum.
fn check_identity(topology: &Topology, server: ServerId, source: &Source<'_>) -> Result<()> {
    let hex = topology.server(server).and_then(|server| server.hex.as_deref());
    let replicas = topology.shards.iter().filter_map(|shard| source.data.replica(shard.group));
    let mut owners = replicas.filter_map(|replica| topology.server_of(replica));
    let is_right = source.cluster_id == topology.cluster_id
        && hex.is_none_or(|hex| hex == source.server_hex)
        && owners.all(|owner| owner.id == server);
    if is_right {
        return Ok(());
    }
    Err(damaged(&source.dir.old_identity(), "inconsistent with running.json and the cluster topology"))
}
