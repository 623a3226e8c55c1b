//! Servers that are configured as people do it: by a redis.conf, by variables alone, under a service manager, and without `cluster create`.

use std::fs::File;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::{binary, ports::PortBlock};
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Connection, Value};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Stands for the name of a container: only a look-up tells that it is this machine.
const PEER_HOST: &str = "127.1";

/// A folder and ports for servers, which are numbered from 0.
struct Machine {
    dir: TempDir,
    ports: PortBlock,
}

/// A server that is killed when it is dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Server {
    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.0), signal)?)
    }
}

impl Machine {
    fn new() -> Result<Machine> {
        Ok(Machine { dir: tempfile::tempdir()?, ports: PortBlock::take()? })
    }

    fn port(&self, server: u16) -> u16 {
        self.ports.base() + 100 * server
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(std::fs::write(self.dir.path().join(name), text)?)
    }

    fn kvorum(&self, words: &str) -> Command {
        let mut command = Command::new(binary::kvorum());
        command.args(words.split(' ')).current_dir(self.dir.path()).env("KVORUM_SENTINEL_PORT", "0");
        command.env("KVORUM_DISK_RESERVE_BYTES", "128Mi");
        command
    }

    fn start(&self, server: u16, command: &mut Command) -> Result<Server> {
        Ok(Server(command.stderr(File::create(self.dir.path().join(format!("{server}.log")))?).spawn()?))
    }

    fn log(&self, server: u16) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("{server}.log"))).unwrap_or_default()
    }

    async fn until(&self, condition: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        let logs = || (0..4).map(|server| self.log(server)).collect::<Vec<_>>().join("\n");
        wait::until("the servers are as expected", condition).await.with_context(logs)
    }

    async fn logs(&self, server: u16, text: &str) -> Result<()> {
        self.until(async || {
            self.log(server).contains(text).then_some(()).with_context(|| format!("no {text:?}"))
        })
        .await
    }

    async fn login(&self, port: u16, password: &str) -> Result<Connection> {
        let mut connection = Connection::open(&format!("127.0.0.1:{port}")).await?;
        let reply = connection.call(&["AUTH", password]).await?;
        ensure!(reply == Value::ok(), "AUTH: {reply}");
        Ok(connection)
    }
}

async fn setting(client: &mut Connection, name: &str) -> Result<String> {
    client
        .call(&["CONFIG", "GET", name])
        .await?
        .items()
        .and_then(|pair| pair.get(1)?.text())
        .context("no such setting")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_conf_serves_at_once_and_is_reloaded_under_a_service_manager() -> Result<()> {
    let machine = Machine::new()?;
    let port = machine.port(0);
    let conf = |rest: &str| {
        machine.write(
            "redis.conf",
            &format!("bind 127.0.0.1 -::1\nport {port}\ndaemonize yes\ndir data\n{rest}"),
        )
    };
    conf("requirepass \"old one\"\ntimeout 100\nmaxmemory 100mb\n")?;
    let socket = machine.dir.path().join("notify");
    let manager = UnixDatagram::bind(&socket)?;
    manager.set_read_timeout(Some(TIMEOUT))?;
    let is_told = |state: &str| {
        let mut notice = [0; 100];
        let bytes = manager.recv(&mut notice).with_context(|| machine.log(0))?;
        ensure!(
            notice.starts_with(state.as_bytes()),
            "{} instead of {state}",
            notice[..bytes].escape_ascii()
        );
        Ok(())
    };
    let flags = "redis.conf --save 60 1000 --slowlog-log-slower-than -1 --loglevel notice";
    let checked = succeed(&mut machine.kvorum(&format!("config check {flags}")))?;
    assert!(
        checked.contains("standalone: yes\n") && checked.contains("ignored: daemonize, save\n"),
        "{checked}"
    );
    assert!(!checked.contains("old one") && !machine.dir.path().join("data").exists(), "{checked}");

    let mut server =
        machine.start(0, machine.kvorum(&format!("server {flags}")).env("NOTIFY_SOCKET", &socket))?;
    is_told("READY=1")?;
    let mut client = machine.login(port, "old one").await?;
    assert_eq!(client.call(&["SELECT", "15"]).await?, Value::ok());
    assert_eq!(client.call(&["SET", "k", "v"]).await?, Value::ok());
    assert_eq!(setting(&mut client, "slowlog-log-slower-than").await?, "-1");
    assert!(machine.log(0).contains("the server stays in the foreground"));
    for words in
        ["cluster status", "top --once", "clients --measure-ms 10", "healthcheck --ready --timeout-ms 20000"]
    {
        succeed(machine.kvorum(words).env("KVORUM_CONFIG", "redis.conf"))?;
    }

    let reload = |rest: &str| {
        conf(rest)?;
        server.signal(Signal::HUP)?;
        is_told("RELOADING=1\nMONOTONIC_USEC=")?;
        is_told("READY=1")
    };
    reload("timeout 200\nmaxclients many\n")?;
    machine.logs(0, "redis.conf:6: maxclients: expected an integer").await?;
    assert_eq!(setting(&mut client, "timeout").await?, "100");
    reload("requirepass new\ntimeout 5min\nmaxmemory 1GiB\nthreads 2\n")?;
    machine.logs(0, "these settings require a restart to take effect settings=\"threads\"").await?;
    assert_eq!(setting(&mut client, "timeout").await?, "300");
    machine
        .until(async || {
            let limit = setting(&mut machine.login(port, "new").await?, "maxmemory").await?;
            ensure!(limit == "1073741824", "maxmemory is {limit}");
            Ok(())
        })
        .await?;
    assert!(machine.login(port, "old one").await.is_err());

    assert_eq!(client.call(&["CONFIG", "SET", "loglevel", "warning"]).await?, Value::ok());
    assert_eq!(setting(&mut client, "log-level").await?, "warning");
    machine
        .until(async || {
            let reloads = || machine.log(0).matches("configuration reloaded").count();
            let before = reloads();
            reload("requirepass new\n")?;
            ensure!(reloads() == before, "the log still has lines of the level info");
            Ok(())
        })
        .await?;
    server.signal(Signal::TERM)?;
    is_told("STOPPING=1")?;
    assert!(server.0.wait()?.success());

    let _again = machine.start(0, machine.kvorum("server redis.conf").env("NOTIFY_SOCKET", &socket))?;
    is_told("READY=1")?;
    let mut client = machine.login(port, "new").await?;
    assert_eq!(client.call(&["SELECT", "15"]).await?, Value::ok());
    assert_eq!(client.call(&["GET", "k"]).await?, Value::bulk("v"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seeds_form_one_cluster_that_grows_and_outlasts_a_lost_volume() -> Result<()> {
    let machine = Machine::new()?;
    machine.write("secret", &succeed(&mut machine.kvorum("secret"))?)?;
    let seeds: Vec<String> =
        (0..3).map(|server| format!("{PEER_HOST}:{}", machine.port(server) + 98)).collect();
    let on = |server: u16, words: &str| {
        let mut command = machine.kvorum(words);
        command
            .env("KVORUM_BASE_PORT", machine.port(server).to_string())
            .env("KVORUM_DIR", server.to_string());
        command.envs([("KVORUM_SEEDS", seeds.join(",").as_str()), ("KVORUM_CLUSTER_SECRET_FILE", "secret")]);
        command.envs([
            ("KVORUM_BOOTSTRAP", "cluster"),
            ("KVORUM_BOOTSTRAP_SHARDS", "2"),
            ("KVORUM_BOOTSTRAP_REPLICAS", ""),
        ]);
        command.env("KVORUM_PEER_HOST", PEER_HOST);
        command.envs([("KVORUM_REQUIREPASS", "pw"), ("KVORUM_HTTP_PORT", "tcp://127.0.0.1:80")]);
        command
    };
    let start = |server: u16| machine.start(server, &mut on(server, "server"));
    // The id of the cluster, once this server is ready and knows exactly these servers, all of them up.
    let cluster_of = async |server: u16, ids: [u64; 4]| {
        let mut cluster = String::new();
        machine
            .until(async || {
                let status: serde_json::Value =
                    serde_json::from_str(&succeed(&mut on(server, "cluster status --json"))?)?;
                let servers = status["servers"].as_array().context("no servers")?;
                ensure!(
                    servers.iter().map(|server| &server["id"]).eq(&ids)
                        && servers.iter().all(|server| server["up"] == true),
                    "{status}"
                );
                ensure!(status["shards"].as_array().map(Vec::len) == Some(2), "{status}");
                succeed(&mut on(server, "healthcheck --ready"))?;
                cluster = status["cluster_id"].to_string();
                Ok(())
            })
            .await?;
        anyhow::Ok(cluster)
    };

    let (first, _second, _no_seed) = (start(0)?, start(1)?, start(3)?);
    machine.logs(0, "this server has no cluster yet").await?;
    machine.until(async || succeed(&mut on(0, "healthcheck")).map(drop)).await?;
    let unready = on(0, "healthcheck --ready --timeout-ms 20000").output()?;
    assert!(
        !unready.status.success() && String::from_utf8(unready.stderr)?.contains("belongs to no cluster")
    );
    let _third = start(2)?;
    let cluster = cluster_of(3, [1, 2, 3, 4]).await?;
    assert_eq!(cluster_of(0, [1, 2, 3, 4]).await?, cluster);

    // The port of a replica that moves may not be open yet.
    machine
        .until(async || {
            let clients = succeed(&mut on(0, "clients --measure-ms 10"))?;
            ensure!(clients.matches(&format!("{PEER_HOST}:")).count() >= 6, "{clients}");
            Ok(())
        })
        .await?;

    drop(first);
    std::fs::remove_dir_all(machine.dir.path().join("0"))?;
    let _emptied = start(0)?;
    assert_eq!(cluster_of(0, [2, 3, 4, 5]).await?, cluster);
    Ok(())
}

#[test]
fn completions_and_the_manual_page_name_the_flags() -> Result<()> {
    for words in ["completions bash", "completions zsh", "completions fish", "man"] {
        let text = succeed(Command::new(binary::kvorum()).args(words.split(' ')))?.replace("\\-", "-");
        assert!(text.contains("bootstrap-shards") && text.contains("no-rebalance"), "{words}");
    }
    Ok(())
}
