//! `kvorum dev`: runs a whole cluster on this machine, with one process per server.
//!
//! It makes a [`Plan`] and checks it before anything starts. Then it starts the servers, and creates the cluster on the
//! first start. When every shard serves clients, it prints how to connect, and then waits until it is told to stop. It
//! reports a server that dies, but does not restart it. The logs of the servers go to files.

mod children;
mod plan;
mod proxy;
mod restarted;
mod restore;
mod tls;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::FutureExt as _;
use futures::future::OptionFuture;
use kvorum_cluster::{Durability, Mode, VersionOf};
use kvorum_config::Config;
use kvorum_node::CreateCluster;
use tokio::time::{Instant, sleep, timeout};

use self::children::{Children, Ended};
use self::plan::{Plan, PlannedServer, Wishes};
use self::proxy::{DevProxy, ProxyPort};
use self::restarted::RestartedServer;
use self::tls::TlsFolder;
use super::access::Admin;
use super::cluster::upgrade;
use super::cluster::{self, Overview};
use super::migrate;
use super::output::{print, program, quoted};
use super::process::lock::DirLock;
use super::process::ports;
use kvorum_platform::net::PortError;
use kvorum_platform::signals::StopSignals;

/// The port of a plain Redis.
const REDIS_PORT: u16 = 6379;

/// The number of servers in the printed status command, which should survive a failure.
const STATUS_ADDRESSES: usize = 3;

/// How often the servers are asked whether they are ready.
const POLL: Duration = Duration::from_millis(50);
/// How often a message says why the cluster is not ready yet.
const TIMEOUT: Duration = Duration::from_secs(10);

/// When every shard serves clients, `kvorum dev` waits at most this long for the remaining running servers to join.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `kvorum dev`.
#[derive(Debug, clap::Args)]
#[command(mut_group("backup_selection", |group| group.requires("restore")))]
#[command(mut_group("restore_overrides", |group| group.requires("restore")))]
pub(crate) struct Args {
    /// Number of servers [default: 3]
    #[arg(long, value_name = "N")]
    servers: Option<u16>,
    /// Initial number of shards, each with up to three replicas [default: 3, or 1 in standalone mode]
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// Base port of the first server; each server uses the next block of 100 ports [default: 7100]
    #[arg(long, value_name = "P")]
    base_port: Option<u16>,
    /// Sentinel port of the first server; server n uses P + n - 1; 0 disables it [default: 26379]
    #[arg(long, value_name = "P")]
    sentinel_port: Option<u16>,
    /// Endpoint port of the first server, for plain clients; server n uses P + n - 1; 0 disables it
    /// [default: 6379 in standalone mode without --proxy-port, if available]
    #[arg(long, value_name = "P")]
    endpoint_port: Option<u16>,
    /// Alias of --endpoint-port
    #[arg(long, value_name = "P", conflicts_with = "endpoint_port", hide_short_help = true)]
    leader_port: Option<u16>,
    /// Port of a proxy for plain clients, which survives the failure of any server; 0 disables it
    /// [default: 6379 in cluster mode without --endpoint-port, if available]
    #[arg(long, value_name = "P", conflicts_with = "prepare")]
    proxy_port: Option<u16>,
    /// Directory for configuration and data; an existing cluster in it is restarted
    #[arg(long, value_name = "DIR", default_value = "./kvorum-data")]
    data: PathBuf,
    /// Acknowledge a write once a majority has it on disk (quorum-fsync) or in the page cache
    /// (quorum-memory); none requires a single server [default: quorum-fsync]
    #[arg(long, value_name = "quorum-fsync|quorum-memory|none")]
    durability: Option<Durability>,
    /// Whether clients see a Redis Cluster or a standalone Redis server [default: cluster]
    #[arg(long, value_name = "cluster|standalone")]
    mode: Option<Mode>,
    /// Require TLS for clients and peers, with credentials generated in DIR/tls; persists across restarts
    #[arg(long)]
    tls: bool,
    /// Create the cluster from a backup, or from the latest one in a directory; --mode and --shards default
    /// to the backup's values
    #[arg(long, value_name = "DIR|URL")]
    restore: Option<String>,
    #[command(flatten)]
    restore_options: restore::RestoreOptions,
    /// Write the configuration files and print the start commands without running them
    #[arg(long)]
    prepare: bool,
    /// Memory limit per server, as a size such as 512mb or a percentage of system memory [default: an equal
    /// share]
    #[arg(long, value_name = "BYTES|PERCENT")]
    server_memory: Option<kvorum_config::ServerMemory>,
    #[command(flatten)]
    cluster: kvorum_config::ClusterValues,
}

/// Runs the playground until it is told to stop.
pub(crate) fn run(args: Args) -> Result<()> {
    let dir = args.data;
    let wishes = Wishes {
        servers: args.servers,
        shards: args.shards,
        base_port: args.base_port,
        sentinel_port: args.sentinel_port,
        durability: args.durability,
        mode: args.mode,
    };
    if let Some(from) = &args.restore {
        let flags = Config {
            server_memory: args.server_memory.unwrap_or_default(),
            cluster: args.cluster.clone(),
            ..Config::default()
        };
        kvorum_progress::show_during(|| {
            restore::restore(from, &args.restore_options, &dir, &wishes, &flags)
        })?;
    }
    let plan = Plan::settle(&dir, &wishes)?;
    let _lock = DirLock::take(&dir, "`kvorum dev`")?;
    let mut servers = plan.servers_in(&dir);
    let memory = args.server_memory.map(|memory| format!("--server-memory={memory:?}"));
    let tls = TlsFolder::of(&dir, args.tls);
    let settings: Vec<String> =
        args.cluster.flags().chain(memory).chain(tls.iter().flat_map(TlsFolder::flags)).collect();
    servers.iter_mut().for_each(|server| server.settings.clone_from(&settings));
    let has_proxy = args.proxy_port.is_some_and(|port| port > 0);
    let usual = (plan.mode == Mode::Standalone && !args.prepare && !has_proxy).then_some(REDIS_PORT);
    let endpoint_port = args.endpoint_port.or(args.leader_port);
    choose_endpoint_ports(&mut servers, endpoint_port, usual)?;
    let proxy_port = match args.proxy_port {
        None if plan.mode == Mode::Cluster && endpoint_port.is_none() => ProxyPort::Usual,
        None | Some(0) => ProxyPort::Off,
        Some(port) => ProxyPort::Given(port),
    };
    migrate::refuse_old_playground(&dir, servers.iter().map(PlannedServer::data_dir).collect())?;
    if args.prepare {
        plan.write(&dir, &servers)?;
        tls.iter().try_for_each(TlsFolder::write)?;
        let text = start_commands(&plan, &servers, &dir)?;
        return print(&text);
    }
    // Check the ports first, because a plan that is refused must not be recorded for the next start.
    refuse_busy_ports(&servers)?;
    plan.write(&dir, &servers)?;
    tls.iter().try_for_each(TlsFolder::write)?;
    // Only this thread, because the servers watch the thread that starts them.
    let runtime = super::process::runtime()?;
    runtime.block_on(play(&plan, &mut servers, &dir, proxy_port))
}

/// Gives the servers the endpoint ports from `wished` on. Without a wish, they get those from `usual` on that are free.
fn choose_endpoint_ports(
    servers: &mut [PlannedServer],
    wished: Option<u16>,
    usual: Option<u16>,
) -> Result<()> {
    let Some(first) = wished.or(usual).filter(|port| *port > 0) else { return Ok(()) };
    let own: BTreeSet<u16> = servers.iter().flat_map(PlannedServer::ports).collect();
    for server in servers {
        let port = first.checked_add(server.number - 1).filter(|port| !own.contains(port));
        if wished.is_some() {
            let why = || format!("--endpoint-port {first} leaves no port for server {}", server.number);
            server.endpoint_port = Some(port.with_context(why)?);
            continue;
        }
        let config = server.effective_config();
        let is_free = |port: &u16| ports::check_free(SocketAddr::new(PlannedServer::HOST, *port)).is_ok();
        server.endpoint_port =
            port.filter(is_free).filter(|_| !config.is_ok_and(|config| config.endpoint_port > 0));
    }
    Ok(())
}

/// Prints a message. The servers keep running when standard output is closed.
fn say(text: impl AsRef<str>) {
    let mut stdout = std::io::stdout().lock();
    let _ = stdout.write_all(text.as_ref().as_bytes()).and_then(|()| stdout.flush());
}

async fn play(plan: &Plan, servers: &mut [PlannedServer], dir: &Path, proxy_port: ProxyPort) -> Result<()> {
    let mut stop = StopSignals::new().context("installing signal handlers")?;
    let proxy = DevProxy::start(proxy_port, servers, dir)?;
    for server in &mut *servers {
        server.settings.extend(proxy.as_ref().map(DevProxy::server_flag));
    }
    let mut children = Children::start(servers)?;
    let outcome = tokio::select! {
        Err(e) = watch(plan, servers, dir, proxy, &mut children) => Err(e),
        _ = stop.received() => Ok(()),
    };
    if children.all_ended() && outcome.is_err() && !servers.iter().any(RestartedServer::exists) {
        return outcome;
    }
    say("kvorum: stopping; press Ctrl-C again to kill the servers\n");
    stop_all(servers, children, &mut stop).await;
    say("kvorum: stopped\n");
    outcome
}

/// Stops all servers, including those that the user restarted. Another signal kills them.
async fn stop_all(servers: &[PlannedServer], children: Children, signals: &mut StopSignals) {
    let restarted: Vec<RestartedServer> = servers
        .iter()
        .filter(|server| children.running().all(|(number, _)| number != server.number))
        .filter_map(RestartedServer::terminate)
        .collect();
    let second_signal = signals.received().map(drop).shared();
    for Ended { server, how } in children.stop(second_signal.clone()).await {
        say(format!("kvorum: server-{server} {how} during shutdown\n"));
    }
    for server in restarted {
        tokio::select! {
            () = server.wait() => {}
            () = second_signal.clone() => {}
        }
        if server.kill() {
            say(format!("kvorum: server-{} was killed during shutdown\n", server.number));
        }
    }
}

/// Brings the cluster up and then reports servers that end. Returns only with an error, for example when a server ends before
/// the cluster exists, or when no server is left.
async fn watch(
    plan: &Plan,
    servers: &[PlannedServer],
    dir: &Path,
    proxy: Option<DevProxy>,
    children: &mut Children,
) -> Result<std::convert::Infallible> {
    let admin = &match TlsFolder::of(dir, false) {
        Some(tls) => tls.admin()?,
        // The user may have given the servers a secret.
        None => Admin::as_owner(servers[0].effective_config()?.peer_tls()?),
    };
    let exists = Cell::new(plan.cluster_id.is_some());
    let mut up = false;
    let ended = RefCell::new(BTreeSet::new());
    let coming_up = bring_up(admin, plan, servers, dir, (&exists, &ended));
    tokio::pin!(coming_up);
    loop {
        tokio::select! {
            overview = &mut coming_up, if !up => {
                up = true;
                let overview = overview?;
                let proxy_port = OptionFuture::from(proxy.as_ref().map(DevProxy::ready_port)).await.flatten();
                say(how_to_connect(plan, servers, dir, &overview, proxy_port, children)?);
            }
            end = children.next_end() => {
                let Ended { server, how } = &end;
                ended.borrow_mut().insert(*server);
                // Once a restart was suggested, the proxy has to wait for it, even if no server is left.
                let is_over = children.all_ended() && (servers.len() == 1 || !up && !servers.iter().any(RestartedServer::exists));
                if !exists.get() || is_over {
                    let rest = if servers.len() > 1 && children.all_ended() { "; all servers started by this command have exited" } else { "" };
                    let planned = &servers[usize::from(*server) - 1];
                    bail!("server-{server} {how}{rest}. Last lines of its log:\n{}", end.last_lines(planned));
                }
                let arguments = servers[usize::from(*server) - 1].arguments();
                let is_last = children.all_ended() && !servers.iter().any(RestartedServer::exists);
                let rest = if is_last { "no server is running, and Ctrl-C ends this command" } else { "the other servers are still running" };
                say(format!("kvorum: server-{server} {how}; {rest}. To restart it: {} {arguments}\n", program()?));
            }
        }
    }
}

/// Waits for the servers, creates the cluster if there is none, and waits until every shard serves.
async fn bring_up(
    admin: &Admin,
    plan: &Plan,
    servers: &[PlannedServer],
    dir: &Path,
    (exists, ended): (&Cell<bool>, &RefCell<BTreeSet<u16>>),
) -> Result<Overview> {
    let mut say_at = Instant::now() + TIMEOUT;
    let mut waiting_for = |what: &str| {
        if Instant::now() >= say_at {
            say_at = Instant::now() + TIMEOUT;
            say(format!("kvorum: still waiting: {what}\n"));
        }
    };
    let peers: Vec<String> = servers.iter().map(PlannedServer::peer_addr).collect();
    while !exists.get() {
        let mut virgin = Vec::new();
        let mut cluster_id = None;
        for peer in &peers {
            match cluster::cluster_of(admin, peer).await {
                Ok(Some(id)) => cluster_id = Some(id),
                Ok(None) => virgin.push(peer.clone()),
                Err(e) => waiting_for(&format!("{e:#}")),
            }
        }
        if cluster_id.is_none() && virgin.len() == peers.len() {
            let shape =
                CreateCluster::new(peers.clone(), plan.mode, plan.durability, Some(plan.shards), None);
            // After an error, the servers finish the creation, or the next turn of this loop tries again.
            match cluster::create(admin, &shape).await {
                Ok(created) => cluster_id = Some(created.cluster_id),
                Err(e) => waiting_for(&format!("creating the cluster: {e:#}")),
            }
        }
        match cluster_id {
            Some(id) => {
                plan.record_cluster(dir, id)?;
                exists.set(true);
            }
            None => sleep(POLL).await,
        }
    }
    let mut complete_by = None;
    loop {
        match ready(admin, servers, &peers).await {
            Ok(overview) => {
                let runs = |server: &&PlannedServer| !ended.borrow().contains(&server.number);
                let missing = servers.iter().filter(runs).find(|server| !overview.is_up(&server.peer_addr()));
                let complete_by = *complete_by.get_or_insert_with(|| Instant::now() + COMPLETE_TIMEOUT);
                match missing {
                    Some(server) if Instant::now() < complete_by => {
                        waiting_for(&format!("server {} has not joined the cluster yet", server.number));
                    }
                    _ => {
                        finish_upgrade(admin, &overview).await;
                        secure(admin, &overview).await;
                        return Ok(overview);
                    }
                }
            }
            Err(why) => waiting_for(&format!("{why:#}")),
        }
        sleep(POLL).await;
    }
}

/// Finishes the upgrade of a playground that an earlier version made.
async fn finish_upgrade(admin: &Admin, overview: &Overview) {
    let Some(server) = overview.servers.iter().find(|server| server.up && overview.upgrade.is_some()) else {
        return;
    };
    // The servers have just started, and may not know each other or a leader yet.
    let deadline = Instant::now() + TIMEOUT;
    let mut finished = upgrade::finish(admin, &server.peer, false).await;
    while finished.is_err() && overview.servers.iter().all(|server| server.up) && Instant::now() < deadline {
        sleep(POLL).await;
        finished = upgrade::finish(admin, &server.peer, false).await;
    }
    match finished {
        Ok((_, level)) => say(format!("kvorum: upgraded the cluster to {}\n", VersionOf(level))),
        Err(e) => {
            say(format!("kvorum: cannot finish the cluster upgrade: {e:#}; will retry on the next start\n"))
        }
    }
}

/// Makes the servers require TLS of each other, also in a playground that began without it.
async fn secure(admin: &Admin, overview: &Overview) {
    let Some(server) = overview.servers.first().filter(|_| admin.0.tls.is_some()) else { return };
    if let Err(e) = async { admin.connect(&server.peer).await?.secure().await }.await {
        say(format!("kvorum: the servers may still accept peers without TLS: {e}\n"));
    }
}

/// The flag of `kvorum cluster` for a playground with TLS, with a blank in front.
fn secret_flag(dir: &Path) -> String {
    let flag =
        |tls: TlsFolder| format!(" --cluster-secret-file {}", quoted(&tls.secret().display().to_string()));
    TlsFolder::of(dir, false).map(flag).unwrap_or_default()
}

/// Returns the state of the cluster when every shard has a leader that answers clients; otherwise an error.
async fn ready(admin: &Admin, servers: &[PlannedServer], peers: &[String]) -> Result<Overview> {
    let overview = cluster::first_overview(admin, peers).await?;
    for shard in &overview.shards {
        let Some(leader) = shard.leader_addr() else { bail!("shard {} has no leader yet", shard.id) };
        answers(leader).await.with_context(|| format!("shard {} at {leader}", shard.id))?;
    }
    // Check the ports of all other running servers, too, because a client may connect to any of them first.
    for server in servers {
        let Some(row) = overview.servers.iter().find(|row| row.up && row.peer == server.peer_addr()) else {
            continue;
        };
        for addr in overview.shards.iter().filter_map(|shard| shard.addr_on(row.id)) {
            answers(addr).await.with_context(|| format!("server {} at {addr}", server.number))?;
        }
    }
    Ok(overview)
}

/// Checks that a port answers clients. A request for a password counts as an answer.
async fn answers(addr: &str) -> Result<()> {
    match timeout(Duration::from_secs(1), super::access::ping(addr)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(e)) => bail!("not accepting clients yet: {e:#}"),
        Err(_) => bail!("not accepting clients yet"),
    }
}

fn refuse_busy_ports(servers: &[PlannedServer]) -> Result<()> {
    let addrs =
        servers.iter().flat_map(PlannedServer::ports).map(|port| SocketAddr::new(PlannedServer::HOST, port));
    let busy: Vec<PortError> = addrs.filter_map(|addr| ports::check_free(addr).err()).collect();
    if busy.is_empty() {
        return Ok(());
    }
    bail!(
        "{}; nothing was started (to use other ports, pass --base-port and --sentinel-port with a new \
         --data directory)",
        ports::joined(busy)
    )
}

fn how_to_connect(
    plan: &Plan,
    servers: &[PlannedServer],
    dir: &Path,
    overview: &Overview,
    proxy_port: Option<u16>,
    children: &Children,
) -> Result<String> {
    let mut text = String::new();
    let running = children.running().next().map_or(0, |(number, _)| usize::from(number) - 1);
    let running = &servers[running];
    let Plan { durability, base_port, .. } = plan;
    // The plan does not know of a conversion.
    let mode = overview.mode.parse().unwrap_or(plan.mode);
    let port = match mode {
        Mode::Cluster => running.base_port,
        // A plain Redis client does not follow redirects, so it must connect to the leader.
        Mode::Standalone => running
            .endpoint_port
            .or_else(|| overview.shards.first()?.leader_addr()?.rsplit_once(':')?.1.parse().ok())
            .unwrap_or(*base_port),
    };
    let authority = TlsFolder::of(dir, false).map(|tls| quoted(&tls.authority().display().to_string()));
    let tls = authority.as_ref().map(|file| format!(" --tls --cacert {file}")).unwrap_or_default();
    let (http, redis) = if authority.is_some() { ("https", "rediss") } else { ("http", "redis") };
    let cli = match mode {
        Mode::Cluster => format!("redis-cli -c -p {port}{tls}"),
        Mode::Standalone => format!("redis-cli -p {port}{tls}"),
    };
    let _ = writeln!(text, "\nKvorum {} is up.\n", kvorum::VERSION);
    let _ = writeln!(text, "  console   {http}://{}/", running.http_addr());
    let durability = match durability {
        Durability::None => "durability none".to_owned(),
        quorum => quorum.to_string(),
    };
    let _ = writeln!(
        text,
        "  cluster   {}, {}, {durability}, {mode} mode",
        count(overview.servers.len(), "server"),
        count(overview.shards.len(), "shard")
    );
    let plain = proxy_port.or(running.endpoint_port).map(|port| format!("redis-cli -p {port}{tls}"));
    let _ = writeln!(text, "  connect   {}", plain.as_ref().unwrap_or(&cli));
    if let Some(port) = proxy_port {
        let url = format!("{redis}://{}:{port}", PlannedServer::HOST);
        let _ = writeln!(text, "  proxy     {url} reaches all shards and survives the loss of any server");
    }
    if mode == Mode::Cluster {
        let _ = writeln!(
            text,
            "  keys      transactions and scripts are fastest with a database number in the URL, such as /1, or a \
             common hash tag"
        );
        let _ = writeln!(text, "  nodes     {cli} cluster nodes");
    }
    let _ = writeln!(
        text,
        "  status    {} cluster status --server {}{}",
        program()?,
        Vec::from_iter(servers.iter().take(STATUS_ADDRESSES).map(PlannedServer::peer_addr)).join(","),
        secret_flag(dir)
    );
    if let Some(file) = authority {
        let _ = writeln!(text, "  tls       required; clients and browsers must trust {file}");
    }
    for shard in &overview.shards {
        let leader = shard.leader_addr().unwrap_or("none");
        let followers = shard.follower_addrs().join(" ");
        let followers = if followers.is_empty() { String::new() } else { format!(", followers {followers}") };
        let slots = if shard.slots.is_empty() { "none" } else { &shard.slots };
        let _ = writeln!(text, "  shard {:<3} slots {slots}: leader {leader}{followers}", shard.id);
    }
    for server in servers.iter().filter(|server| !overview.is_up(&server.peer_addr())) {
        let _ = writeln!(
            text,
            "  missing   server {} is down; run the status command for details",
            server.number
        );
    }
    let http: Vec<String> =
        servers.iter().map(|server| format!("{http}://{}/metrics", server.http_addr())).collect();
    let _ = writeln!(text, "  metrics   {}", http.join(" "));
    let sentinels: Vec<String> = servers
        .iter()
        .filter_map(|server| Some(format!("{}:{}", PlannedServer::HOST, server.sentinel_port?)))
        .collect();
    if !sentinels.is_empty() {
        let _ = writeln!(text, "  sentinel  {}", sentinels.join(" "));
    }
    let url =
        |server: &PlannedServer| Some(format!("{redis}://{}:{}", PlannedServer::HOST, server.endpoint_port?));
    let urls: Vec<String> = servers.iter().filter_map(url).collect();
    if !urls.is_empty() {
        let _ = writeln!(text, "  endpoints {}", urls.join(" "));
    }
    let pids: Vec<String> = children.running().map(|(n, pid)| format!("server-{n} {pid}")).collect();
    let _ = writeln!(text, "  pids      {}", pids.join(", "));
    let _ = writeln!(text, "  data      {}", dir.display());
    let proxy_log = proxy_port.map(|_| format!(" {}", dir.join(proxy::LOG).display())).unwrap_or_default();
    let _ = writeln!(text, "  logs      {}{proxy_log}", dir.join("server-*").join("log").display());
    let _ = writeln!(text, "  stop      Ctrl-C; the data is kept for the next start\n");
    Ok(text)
}

fn start_commands(plan: &Plan, servers: &[PlannedServer], dir: &Path) -> Result<String> {
    let program = program()?;
    let mut text = String::new();
    let _ = writeln!(text, "# {} prepared in {}. Start each:", count(servers.len(), "server"), dir.display());
    for server in servers {
        let _ = writeln!(text, "{program} {}", server.arguments());
    }
    let peers: Vec<String> = servers.iter().map(PlannedServer::peer_addr).collect();
    let _ = writeln!(text, "# Then create the cluster (first start only):");
    let _ = writeln!(
        text,
        "{program} cluster create --servers {} --shards {} --durability {} --mode {}{}",
        peers.join(","),
        plan.shards,
        plan.durability,
        plan.mode,
        secret_flag(dir)
    );
    Ok(text)
}

fn count(n: usize, what: &str) -> String {
    format!("{n} {what}{}", if n == 1 { "" } else { "s" })
}
