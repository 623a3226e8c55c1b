//! Brings a server without a cluster into one: it joins the cluster of its seeds, creates one with them, or stands alone.
//!
//! Contract: a cluster is created only when all seeds answer and none of them has or had one, and only by the seed with the lowest identity. A
//! server at an address that the cluster knows is left to the cluster, which takes it in for the server that lost its data.
//! Before it creates a cluster, a server listens for one that knows its address ([`Node::may_found_cluster`]).
//! If any seed has `restore-from`, none creates an empty cluster: see [`restore`]. A standby restores only when it is promoted.
//! No server creates a cluster that could compete with another site: see [`BootstrapGuard`].

pub(crate) mod restore;
pub(crate) mod standby;

use self::restore::SeedRestore;
use self::standby::StandbySeed;
use futures::future::join_all;
use kvorum_backup::{BootstrapGuard, Standby};
use kvorum_cluster::{Feature, FeatureLevel};
use kvorum_config::{Bootstrap, Config};
use kvorum_node::{
    AdminClient, AdminError, Description, Login, Node, PeerPort, Proof, Rejection, StagedRestore,
};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

/// What a server without a cluster and without seeds tells its operator.
pub const NO_CLUSTER_ADVICE: &str = "this server belongs to no cluster yet and serves no data. For a single server \
    on port 6379, restart it with `--standalone` (in a container: `-e KVORUM_STANDALONE=yes`). For a cluster, set \
    seeds and bootstrap, or run `kvorum cluster create`";

/// Pause between two rounds of questions to the seeds.
const TURN: Duration = Duration::from_millis(300);

/// Time-out of a question to a seed.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long the only seed waits before it creates a cluster. No other seed can tell it that it has lost its data, so its cluster gets this time to
/// take it in again.
const ONLY_SEED_WAITS: Duration = Duration::from_secs(15);

/// How long a server that stands alone keeps its client ports closed for its election, at most.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The next step of a server without a cluster.
#[derive(PartialEq, Eq, Debug)]
enum Step<'a> {
    /// Asks this seed to take it in.
    Join(&'a str),
    /// Creates the cluster of the seeds, of which it is this one.
    Create(&'a str),
    /// Restores the cluster together with the other seeds.
    Restore,
    Wait(String),
}

/// A seed, and its description or why there is none.
type Answer<'a> = (&'a str, Result<Description, String>);

/// Whether the server neither belongs to a cluster, nor waits for its former one.
fn is_new(node: &Node) -> bool {
    node.server().cluster_id.is_none() && node.describe().was.is_none()
}

/// Whether a seed has answered that it has nothing to do with any cluster.
fn is_empty((_, answer): &Answer<'_>) -> bool {
    answer
        .as_ref()
        .is_ok_and(|seed| seed.cluster_id.is_none() && seed.was.is_none() && seed.claimed_by.is_none())
}

/// Creates a cluster of this server alone, if it is new and was told to stand alone. Waits for its election.
pub(crate) async fn stand_alone(node: &Node, config: &Config) -> Result<(), String> {
    if !config.standalone || node.config().restores {
        return Ok(());
    }
    let mut created = Ok(());
    if node.may_found_cluster().await {
        if let Some(objection) = BootstrapGuard::new(node.clone(), &config.backup_to).objection().await {
            warn!("{objection}");
            return Ok(());
        }
        let own = config.local_peer();
        created = create(node, config, &own, vec![own.clone()]).await;
    }
    // The claim may have arrived during the creation, which it then prevented.
    if is_new(node) && node.claimed_by().is_some() {
        return Ok(());
    }
    created?;
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    while !node.unready().is_empty() && Instant::now() < deadline {
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// The peer addresses of the servers with which this one forms a cluster.
pub(crate) fn seeds(config: &Config) -> Vec<String> {
    if config.standalone && !config.restore_from.is_empty() {
        vec![config.local_peer()]
    } else {
        config.seeds()
    }
}

/// Asks the seeds until this server has a cluster, or restarts with a restored one. Fails if a restore does.
pub(crate) async fn follow_seeds(node: Node, config: Config, standby: Option<Standby>) -> anyhow::Result<()> {
    let restores_alone = config.standalone && node.config().restores;
    let seeds = seeds(&config);
    let bootstrap = if standby.is_some() { Bootstrap::Cluster } else { config.bootstrap };
    // The missing secret must not show only when the standby is promoted.
    if standby.is_some() && is_new(&node) && seeds.len() > 1 {
        let own = node.describe();
        let is_open = own.peer_port.is_some_and(PeerPort::is_open);
        anyhow::ensure!(!is_open, Rejection::NeedsSecret { addr: own.peer });
    }
    let mut standby = standby.filter(|_| is_new(&node)).map(StandbySeed::start).transpose()?;
    let mut guard = BootstrapGuard::new(node.clone(), &config.backup_to);
    let began = Instant::now();
    let mut reported = String::new();
    let mut restore = SeedRestore::resume(&node, &config)?;
    if seeds.is_empty() && is_new(&node) && node.claimed_by().is_none() {
        info!("{NO_CLUSTER_ADVICE}");
    }
    while !seeds.is_empty() && is_new(&node) {
        let asking = seeds.iter().map(async |seed| {
            let described =
                async { connect(&node, seed).await?.describe().await.map_err(|error| error.to_string()) };
            (
                seed.as_str(),
                timeout(TIMEOUT, described)
                    .await
                    .unwrap_or_else(|_| Err(format!("{seed} is not responding"))),
            )
        });
        let answers = join_all(asking).await;
        if let Some(standby) = &mut standby {
            if standby.learn(&answers).await {
                return Ok(());
            }
        } else if restore.has_started(&answers) {
            return Ok(node.restart_with_staged_restore()?);
        }
        let own = node.server().server_hex;
        let step = if restores_alone {
            decide(&answers, &own, Bootstrap::Standalone, ONLY_SEED_WAITS)
        } else {
            decide(&answers, &own, bootstrap, began.elapsed())
        };
        let may_bootstrap = bootstrap != Bootstrap::Off && !node.config().restores;
        let objection = match step {
            Step::Create(_) | Step::Wait(_) if may_bootstrap && answers.iter().all(is_empty) => {
                guard.objection().await
            }
            _ => {
                guard.withdraw_objection();
                None
            }
        };
        let done = match objection.map_or(step, Step::Wait) {
            Step::Join(seed) => join(&node, &config, seed).await,
            Step::Create(own) => match check_names(&answers).await {
                // All seeds listen meanwhile. The creation fails if a cluster has contacted any of them.
                Ok(()) if node.may_found_cluster().await => create(&node, &config, own, seeds.clone()).await,
                checked => checked,
            },
            Step::Restore if standby.is_some() => Err("it is a standby".to_owned()),
            Step::Restore => match check_names(&answers).await {
                Err(reason) if !restores_alone => Err(reason),
                _ => match restore.advance(&answers).await {
                    Ok(Some(reason)) => Err(reason),
                    Ok(None) => return Ok(node.restart_with_staged_restore()?),
                    Err(error) if is_new(&node) => return Err(error),
                    // Its former cluster has taken it in meanwhile.
                    Err(_) => Ok(()),
                },
            },
            Step::Wait(reason) => Err(reason),
        };
        if let Err(reason) = done
            && reason != reported
            && is_new(&node)
        {
            info!(reason, "this server has no cluster yet");
            reported = reason;
        }
        sleep(TURN).await;
    }
    drop(standby);
    if let Ok(Err(error)) =
        tokio::task::spawn_blocking(move || StagedRestore::of(&config.dir).discard()).await
    {
        warn!(%error, "cannot remove the files of an abandoned restore");
    }
    Ok(())
}

/// `own` is the identity of this server, which has asked the seeds for the time `waited`.
fn decide<'a>(answers: &[Answer<'a>], own: &str, bootstrap: Bootstrap, waited: Duration) -> Step<'a> {
    let described = || answers.iter().filter_map(|(seed, answer)| Some((*seed, answer.as_ref().ok()?)));
    let members: Vec<(&str, &String)> =
        described().filter_map(|(seed, it)| Some((seed, it.cluster_id.as_ref()?))).collect();
    if let Some((first, cluster)) = members.first() {
        return match members.iter().find(|(_, other)| other != cluster) {
            Some((other, _)) => Step::Wait(format!("{first} and {other} belong to different clusters")),
            // They take turns, because one of them may be cut off from the others.
            None => Step::Join(members[waited.as_secs() as usize % members.len()].0),
        };
    }
    if let Some(silent) = answers.iter().find_map(|(_, answer)| answer.as_ref().err()) {
        return Step::Wait(silent.clone());
    }
    if let Some((seed, _)) = described().find(|(_, it)| it.was.is_some()) {
        return Step::Wait(format!("{seed} is waiting to rejoin its former cluster"));
    }
    if let Some((seed, cluster)) = described().find_map(|(seed, it)| Some((seed, it.claimed_by.as_ref()?))) {
        return Step::Wait(format!("cluster {cluster} has a member at {seed}"));
    }
    let is_guarded =
        answers.len() > 1 && described().all(|(_, it)| it.build.level.supports(Feature::GuardedPeerPorts));
    if let Some((seed, _)) =
        described().find(|(_, it)| is_guarded && it.peer_port.is_some_and(PeerPort::is_open))
    {
        return Step::Wait(Rejection::NeedsSecret { addr: seed.to_owned() }.to_string());
    }
    let restores = described().any(|(_, it)| it.restores);
    if restores && let Some((seed, _)) = described().find(|(_, it)| !it.restores) {
        return Step::Wait(format!("restore-from is set on some seeds, but not on {seed}"));
    }
    // One seed creates a cluster, but every seed restores.
    let restorer = described().find(|(_, it)| restores && it.server_hex == own);
    let founder = restorer.or_else(|| described().min_by_key(|(_, it)| &it.server_hex));
    match founder.filter(|_| bootstrap != Bootstrap::Off) {
        None => Step::Wait("no seed has a cluster; set bootstrap, or run `kvorum cluster create`".to_owned()),
        Some((seed, it)) if it.server_hex != own => {
            Step::Wait(format!("waiting for {seed} to create the cluster; it must also have bootstrap set"))
        }
        Some(_) if answers.len() == 1 && waited < ONLY_SEED_WAITS => Step::Wait(format!(
            "single seed: waiting {ONLY_SEED_WAITS:?} in case an existing cluster knows this address"
        )),
        Some(_) if restores => Step::Restore,
        Some((seed, _)) => Step::Create(seed),
    }
}

/// Makes sure that each seed is the address of one server. With a name that leads to any of several servers, each could create a cluster.
async fn check_names(answers: &[Answer<'_>]) -> Result<(), String> {
    for (seed, answer) in answers {
        let announced = &answer.as_ref().map_err(String::clone)?.peer;
        if announced != seed && !is_among(&resolve(seed).await, &resolve(announced).await) {
            return Err(format!(
                "seed {seed} announces itself as {announced}; each seed must be the peer-host or \
                 announce-host of one server"
            ));
        }
    }
    Ok(())
}

async fn resolve(address: &str) -> Vec<SocketAddr> {
    tokio::net::lookup_host(address).await.into_iter().flatten().collect()
}

/// Whether a seed's addresses are all among the announced ones, as far as those have their version of IP.
fn is_among(of_seed: &[SocketAddr], announced: &[SocketAddr]) -> bool {
    let is_comparable =
        |address: &&SocketAddr| announced.iter().any(|other| other.is_ipv4() == address.is_ipv4());
    let mut comparable = of_seed.iter().filter(is_comparable).peekable();
    comparable.peek().is_some() && comparable.all(|address| announced.contains(address))
}

/// Joins with the server's own password, because it is no member yet.
async fn join(node: &Node, config: &Config, seed: &str) -> Result<(), String> {
    let password = config.requirepass.reveal().to_vec();
    let proof =
        if password.is_empty() { Proof::Anonymous } else { Proof::Login(Login { user: None, password }) };
    let own = node.describe().peer;
    let mut client =
        AdminClient::connect_from(node.config(), seed, proof).await.map_err(|error| error.to_string())?;
    let status = client.status().await.map_err(|error| match error {
        AdminError::Rejected { .. } => format!(
            "{error}. A server joins with the secret or its own requirepass; otherwise add it with `kvorum cluster \
             join --new {own}`"
        ),
        error => error.to_string(),
    })?;
    if let Some(known) = status.servers.iter().find(|server| server.peer == own) {
        return Err(format!(
            "the cluster has server {} at {own}; this server replaces it once it is marked down",
            known.id
        ));
    }
    let server = client.join(&own, true).await.map_err(|error| error.to_string())?;
    info!(seed, server = server.0, "joined the seeds' cluster");
    Ok(())
}

/// `own` is the peer address of this server.
async fn create(node: &Node, config: &Config, own: &str, servers: Vec<String>) -> Result<(), String> {
    let cluster = crate::node::new_cluster(config, servers);
    connect(node, own).await?.create_cluster(&cluster).await.map(drop).map_err(|error| error.to_string())
}

async fn connect(node: &Node, peer: &str) -> Result<AdminClient, String> {
    AdminClient::connect_from(node.config(), peer, Proof::Server).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A seed whose identity is its name.
    fn seed<'a>(name: &'a str, cluster: Option<&str>) -> Answer<'a> {
        let description = serde_json::json!({
            "server_hex": name, "cluster_id": cluster, "server_id": 0, "host": name, "base_port": 7100, "peer": name,
            "build": kvorum_node::Build::own("test"), "replicas": [],
        });
        (name, Ok(serde_json::from_value(description).unwrap()))
    }

    fn step<'a>(answers: &[Answer<'a>], own: &str) -> Option<Step<'a>> {
        Some(decide(answers, own, Bootstrap::Cluster, Duration::ZERO))
            .filter(|step| !matches!(step, Step::Wait(_)))
    }

    #[test]
    fn exactly_one_seed_creates_the_cluster_in_any_order() {
        for seeds in [["a", "b", "c"], ["c", "a", "b"]] {
            let answers = seeds.map(|name| seed(name, None));
            assert_eq!(
                ["a", "b", "c", "0"].map(|own| step(&answers, own)),
                [Some(Step::Create("a")), None, None, None]
            );
            assert!(matches!(decide(&answers, "a", Bootstrap::Off, Duration::MAX), Step::Wait(_)));
        }
    }

    #[test]
    fn a_server_without_data_creates_no_second_cluster() {
        let silent = || ("c", Err("no answer".to_owned()));
        assert_eq!(step(&[seed("a", None), seed("b", None), silent()], "a"), None);
        assert_eq!(step(&[seed("a", None), seed("b", Some("x")), silent()], "a"), Some(Step::Join("b")));
        assert_eq!(step(&[seed("a", None), seed("b", Some("x")), seed("c", Some("y"))], "a"), None);
        let mut waiting = seed("b", None);
        let was = serde_json::json!({"cluster_id": "x", "server_id": 2, "why": "a test"});
        waiting.1.as_mut().unwrap().was = serde_json::from_value(was).unwrap();
        assert_eq!(step(&[seed("a", None), waiting], "a"), None);
        let mut claimed = seed("b", None);
        claimed.1.as_mut().unwrap().claimed_by = Some("x".to_owned());
        assert_eq!(step(&[seed("a", None), claimed], "a"), None);
        assert_eq!(step(&[seed("a", None)], "a"), None);
        assert_eq!(decide(&[seed("a", None)], "a", Bootstrap::Cluster, ONLY_SEED_WAITS), Step::Create("a"));
    }

    #[test]
    fn every_seed_names_the_missing_secret() {
        let mut answers = ["a", "b"].map(|name| seed(name, None));
        answers[1].1.as_mut().unwrap().peer_port =
            Some(PeerPort { has_credentials: false, is_loopback: false });
        for own in ["a", "b"] {
            let step = decide(&answers, own, Bootstrap::Cluster, Duration::ZERO);
            assert!(matches!(&step, Step::Wait(why) if why.contains("set cluster-secret-file")), "{step:?}");
        }
    }

    #[test]
    fn seeds_restore_only_together_and_where_they_could_create() {
        let restoring = |name| {
            let mut answer = seed(name, None);
            answer.1.as_mut().unwrap().restores = true;
            answer
        };
        let mut all = ["a", "b"].map(restoring);
        assert_eq!(
            ["a", "b", "0"].map(|own| step(&all, own)),
            [Some(Step::Restore), Some(Step::Restore), None]
        );
        assert!(matches!(decide(&all, "a", Bootstrap::Off, Duration::MAX), Step::Wait(_)));
        assert_eq!(["a", "b"].map(|own| step(&[seed("a", None), restoring("b")], own)), [None, None]);
        assert_eq!(step(&[restoring("a"), seed("b", Some("x"))], "a"), Some(Step::Join("b")));
        assert_eq!(step(&[restoring("a"), ("b", Err("no answer".to_owned()))], "a"), None);
        all[1].1.as_mut().unwrap().claimed_by = Some("x".to_owned());
        assert_eq!(step(&all, "a"), None);
    }

    #[test]
    fn a_name_for_several_servers_is_no_seed_of_a_new_cluster() {
        let [one, two, six] =
            ["127.0.0.1:1", "127.0.0.2:1", "[::1]:1"].map(|address| address.parse().unwrap());
        assert!(is_among(&[six, one], &[one]));
        assert!(!is_among(&[one, two], &[one]) && !is_among(&[two], &[one]) && !is_among(&[], &[one]));
    }
}
