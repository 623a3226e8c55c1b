//! `--child`. The suite `dotnet` covers `--shared-listener` and a parent that is killed.

use std::fs::Permissions;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::{binary, ports::PortBlock};
use kvorum_testkit::{Cluster, Connection, Shape, wait};
use rustix::process::{Pid, Signal, kill_process};

use super::HOLD;

/// The user `nobody`.
const OTHER_USER: u32 = 65_534;

/// Dropping it closes its input.
struct ChildProxy {
    process: Child,
    address: String,
}

impl ChildProxy {
    fn start(mut command: Command, cluster: &Cluster, flags: &[&str]) -> Result<ChildProxy> {
        command.args(["proxy", "--child", "--seeds", &cluster.addr(1, 0), HOLD]).args(flags);
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let mut line = String::new();
        BufReader::new(process.stdout.take().context("a pipe")?).read_line(&mut line)?;
        let greeting: serde_json::Value = serde_json::from_str(&line).context(line)?;
        ensure!(greeting["pid"] == process.id(), "{greeting}");
        Ok(ChildProxy { process, address: greeting["address"].as_str().context("an address")?.to_owned() })
    }
}

fn kvorum() -> Command {
    Command::new(binary::kvorum())
}

fn single_server() -> Shape {
    Shape::standalone(1, "none")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn children_start_before_the_cluster_and_drain_when_their_input_closes() -> Result<()> {
    let mut cluster = Cluster::prepare(binary::kvorum(), single_server())?;
    let mut child = ChildProxy::start(kvorum(), &cluster, &[])?;
    let second = ChildProxy::start(kvorum(), &cluster, &[])?;
    ensure!(child.address.starts_with("127.0.0.1:") && child.address != second.address, "{}", child.address);
    let ports = PortBlock::take()?;
    let given = ChildProxy::start(kvorum(), &cluster, &["--port", &ports.base().to_string()])?;
    ensure!(given.address == format!("127.0.0.1:{}", ports.base()), "{}", given.address);
    ensure!(
        Connection::open(&format!("127.0.0.1:{}", ports.base() + 99)).await.is_err(),
        "it has an HTTP port"
    );
    cluster.bring_up().await?;

    let mut client = Connection::open(&child.address).await?;
    client.expect("INCR n => (integer) 1").await?;
    kill_process(Pid::from_child(&child.process), Signal::INT)?;
    client.expect("INCR n => (integer) 2").await?;
    Connection::open(&child.address).await?.expect("PING => PONG").await?;

    client.expect("MULTI => OK").await?;
    client.expect("INCR n => QUEUED").await?;
    drop(child.process.stdin.take());
    wait::until("the port is closed", async || Connection::open(&child.address).await.is_err()).await?;
    kill_process(Pid::from_child(&child.process), Signal::INT)?;
    client.expect("PING => QUEUED").await?;
    client.expect("EXEC => (integer) 3").await?;
    let status = wait::until("the child exits", async || child.process.try_wait().ok().flatten()).await?;
    ensure!(status.success(), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_user_needs_the_password_and_is_refused_without_one() -> Result<()> {
    let cluster = Cluster::start(single_server()).await?;
    // That user may not be allowed to look into the folder of the build.
    let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
    succeed(Command::new("install").arg(binary::kvorum()).arg(folder.path()))?;
    let mut as_other = Command::new(folder.path().join(binary::kvorum().file_name().context("a file")?));
    as_other.uid(OTHER_USER);
    let child = ChildProxy::start(as_other, &cluster, &[])?;
    let refusal = Connection::open(&child.address).await?.reply_to("SET k v").await?;
    ensure!(refusal.contains("DENIED The cluster has no password"), "{refusal}");

    cluster.connect(1, 0).await?.expect("CONFIG SET requirepass secret => OK").await?;
    let mut client = wait::until("the proxy asks for the password", async || {
        let mut client = Connection::open(&child.address).await?;
        client.expect("GET k => NOAUTH").await?;
        anyhow::Ok(client)
    })
    .await?;
    client.expect("AUTH secret => OK").await?;
    client.expect("EXISTS k => (integer) 0").await?;
    Connection::open(&child.address).await?.expect("GET k => NOAUTH").await
}
