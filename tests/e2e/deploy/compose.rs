//! `deploy/docker/docker-compose.yml` as a user starts it. Clients outside the containers must be served, and a partition must pass the same
//! trial as in the other tests. Also standalone mode with a password, and a full stop with the data of 0.3.
//! Then five servers with the file of `tests/chaos`, and a short test with random faults. Needs a container
//! engine, compose, and root for the faults.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_jepsen::{Plan, Target, Verdict, fault, test, workload};
use kvorum_testkit::cluster::compose::{self, Compose};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::random::Random;
use kvorum_testkit::repetitions;
use kvorum_testkit::wait;
use kvorum_testkit::workload::trial::cut_off;
use kvorum_testkit::{Connection, Fault, Nemesis, Value, cluster::image, os::binary};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_in_five_containers_cause_no_anomaly() -> Result<()> {
    let (_, seed) = Random::for_run("chaos");
    let faults = ["kill", "pause", "partition", "loss", "wipe", "reshard"];
    let plan = Plan {
        upgrade_from: None,
        workload: workload::ALL.iter().find(|workload| workload.name == "append").context("it exists")?,
        target: Target::Containers(5),
        faults: fault::ALL.iter().filter(|fault| faults.contains(&fault.name)).collect(),
        commands: None,
        length: Duration::from_secs(repetitions(12, 25)),
        clients: 12,
        rate: 1000,
        seed,
        program: image::static_program()?,
        report: binary::target_dir().join("jepsen").join("chaos"),
    };
    assert_eq!(test(&plan).await?, Verdict::Held, "{}", plan.report.display());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn up_serve_survive_down() -> Result<()> {
    let (mut random, _) = Random::for_run("compose");
    let program = image::static_program()?;
    let began = Instant::now();
    let mut compose = Compose::up(&program, &[])?;
    let map = compose.map().clone();
    map.ready().await?;
    eprintln!("compose: image made, containers up and serving after {:?}", began.elapsed());
    healthy(&compose).await?;
    the_image_is_lean(&compose)?;
    for number in map.numbers() {
        wait::until("the status needs no flags", async || {
            let status = kvorum(&compose, number, &["cluster", "status"])?;
            ensure!(status.contains("leader"), "{status}");
            Ok(())
        })
        .await?;
    }
    let without_secret =
        ["exec", "-T", "-e", "KVORUM_CLUSTER_SECRET_FILE=", "kvorum-1", "kvorum", "cluster", "status"];
    ensure!(compose.compose(&without_secret).is_err(), "the peer port needs no secret");
    let ports = compose.inspect("kvorum-1", "{{json .HostConfig.PortBindings}}")?;
    ensure!(
        ports.contains(r#""7091""#) && !ports.contains(r#""6379""#),
        "cluster mode takes the port of Redis: {ports}"
    );
    let logs = compose.compose(&["logs", "--no-color"])?;
    ensure!(!logs.contains("KVORUM_"), "a server objects to a variable: {logs}");
    sentinels().await?;
    redis_py()?;

    // A second `up` changes nothing.
    let started = |compose: &Compose| compose.inspect("kvorum-1", "{{.State.StartedAt}}");
    let first = started(&compose)?;
    compose.up_and_wait()?;
    ensure!(started(&compose)? == first, "a second `up` has restarted a server");

    cut_off(&mut compose, "compose_partition", |map, n| Fault::split(map, &[n]), &mut random).await?;

    // The data are in volumes, so they survive the removal of the containers.
    let written = map.client().call(&["SET", "kept", "through down and up"]).await.expect_ok();
    ensure!(written.error().is_none(), "{written}");
    compose.compose(&["down"])?;
    compose.up_and_wait()?;
    map.ready().await?;
    let read = map.client().call(&["GET", "kept"]).await.expect_ok();
    ensure!(read.text().as_deref() == Some("through down and up"), "{read}");

    let volumes = || succeed(Command::new("docker").args(["volume", "ls", "--quiet"]));
    let (project, before) = (compose.project().to_owned(), volumes()?);
    ensure!(
        before.matches(&project).count() == 5,
        "not one volume for each server, the secret and the backups: {before}"
    );
    drop(compose);
    let left = volumes()?;
    ensure!(!left.contains(&project), "left behind: {left}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standalone_mode_publishes_leader_ports_that_need_the_password() -> Result<()> {
    const PASSWORD: &str = "a $password # with signs";
    let variables = &[("KVORUM_MODE", "standalone"), ("KVORUM_REQUIREPASS", PASSWORD)];
    let compose = Compose::up(&image::static_program()?, variables)?;
    healthy(&compose).await?;
    for (count, port) in (1..).zip(6379..=6381) {
        let mut client = Connection::open(&format!("127.0.0.1:{port}")).await?;
        let refused = client.call(&["INCR", "count"]).await?;
        ensure!(refused.to_string().contains("NOAUTH"), "{port}: {refused}");
        client.call(&["AUTH", PASSWORD]).await?;
        client.call(&["INCR", "count"]).await?;
        let read = client.call(&["GET", "count"]).await?;
        ensure!(read.text() == Some(count.to_string()), "{port}: {read}");
    }

    let example = binary::workspace().join("deploy/docker/proxy.yml").display().to_string();
    compose.compose(&["--file", &example, "up", "--detach", "--no-deps", "kvorum-proxy"])?;
    let check =
        ["--file", &example, "exec", "-T", "kvorum-proxy", "kvorum", "healthcheck", "--proxy", "--ready"];
    wait::until("the proxy is ready", async || compose.compose(&check).map(drop)).await?;
    let mut client = Connection::open("127.0.0.1:6378").await?;
    client.call(&["AUTH", PASSWORD]).await?;
    let read = client.call(&["GET", "count"]).await?;
    ensure!(read.text().as_deref() == Some("3"), "through the proxy: {read}");

    let proxy = compose.compose(&["--file", &example, "ps", "--quiet", "kvorum-proxy"])?;
    for (container, ports) in [(compose.container("kvorum-1")?.as_str(), "5"), (proxy.trim(), "2")] {
        eprint!("{}", succeed(python("tests/deploy/stranger.py")?.args(["container", container, ports]))?);
    }
    let without_password =
        ["KVORUM_PUBLISH=0.0.0.0", "-e", "KVORUM_REQUIREPASS=", "-e", "KVORUM_DIR=/backups/empty"];
    let check =
        [&["run", "--rm", "--no-deps", "-T", "-e"][..], &without_password, &["kvorum-1", "config", "check"]];
    let error = compose.compose(&check.concat()).err().context("a public port needs no password")?;
    ensure!(format!("{error:#}").contains("no password is set"), "{error:#}");
    Ok(())
}

#[test]
fn the_recipes_and_runbooks_of_the_manual_work() -> Result<()> {
    run_with_image("docker_manual", &[])
}

#[test]
fn two_sites_switch_over_and_back() -> Result<()> {
    let compose = compose::program()?;
    run_with_image(
        "two_sites",
        &Vec::from_iter([compose.get_program()].into_iter().chain(compose.get_args())),
    )
}

/// Runs a script of `tests/deploy`, whose first argument is an image of this build.
fn run_with_image(name: &str, arguments: &[&std::ffi::OsStr]) -> Result<()> {
    let mut script = python(&format!("tests/deploy/{name}.py"))?;
    let tag = format!("kvorum:{}-{}", name.replace('_', "-"), std::process::id());
    image::make(&image::static_program()?, &tag, "scratch")?;
    let outcome = succeed(script.arg(&tag).args(arguments));
    succeed(Command::new("docker").args(["image", "rm", &tag]))?;
    eprint!("{}", outcome?);
    Ok(())
}

#[test]
fn one_variable_publishes_the_endpoints_in_cluster_mode() -> Result<()> {
    for (value, is_published) in [("", false), ("no", false), ("yes", true)] {
        let mut command = compose::program()?;
        command.arg("config").env("KVORUM_ENDPOINT", value).current_dir(binary::workspace());
        let config = succeed(&mut command)?;
        ensure!(
            config.split(|c: char| !c.is_ascii_digit()).any(|port| port == "6381") == is_published,
            "KVORUM_ENDPOINT={value}: {config}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_0_3_is_served_after_a_full_stop() -> Result<()> {
    let compose = Compose::up(&image::static_program()?, &[])?;
    let map = compose.map().clone();
    compose.compose(&["stop"])?;
    for number in map.numbers() {
        compose.wipe(number)?;
        let volume = compose.volume(number)?;
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(binary::workspace().join("tests/released/9df63f1.tar.gz")).arg("-C").arg(&volume);
        tar.args([
            "--strip-components=2",
            "--exclude=kvorum.toml",
            &format!("cluster-killed/server-{number}"),
        ]);
        succeed(&mut tar)?;
        succeed(Command::new("chown").args(["--recursive", "10001:10001"]).arg(&volume))?;
    }
    compose.compose(&["down"])?;

    compose.up_and_wait()?;
    healthy(&compose).await?;
    for key in ["snapshot0:s1", "tail0:s1"] {
        let read = map.client().call(&["GET", key]).await.expect_ok();
        ensure!(read.text().as_deref() == Some("value 1"), "{key}: {read}");
    }
    wait::until("the servers require the secret", async || {
        kvorum(&compose, 1, &["cluster", "secure"]).map(drop)
    })
    .await?;
    wait::until("the upgrade finishes", async || {
        kvorum(&compose, 1, &["cluster", "upgrade", "--finish"]).map(drop)
    })
    .await
}

#[test]
fn compose_finds_its_file_from_the_root_of_the_checkout() -> Result<()> {
    let config = succeed(compose::program()?.arg("config").current_dir(binary::workspace()))?;
    ensure!(config.contains("dockerfile: deploy/docker/Dockerfile"), "nothing builds the image: {config}");
    // The project's name begins the names of the volumes. Without `name`, it is that of the file's folder.
    let name = config.lines().find_map(|line| line.strip_prefix("name: "));
    ensure!(name.is_none_or(|name| name == "docker"), "the volumes of version 0.1 are not those of {name:?}");
    Ok(())
}

/// The modules that this file names would crash a static program on a host with another glibc.
#[test]
fn the_static_program_ignores_nsswitch_conf() -> Result<()> {
    let (folder, tag) = (tempfile::tempdir()?, format!("kvorum:resolver-{}", std::process::id()));
    let file = folder.path().join("nsswitch.conf");
    std::fs::write(&file, "hosts: absent\n")?;
    image::make(&image::static_program()?, &tag, "scratch")?;
    let mut run = Command::new("docker");
    run.args([
        "run",
        "--rm",
        "--network=none",
        "--user=0",
        &format!("--volume={}:/etc/nsswitch.conf", file.display()),
    ]);
    let ran = run.args([&tag, "cluster", "status", "--server", "localhost:7198"]).output();
    succeed(Command::new("docker").args(["image", "rm", &tag]))?;
    let said = String::from_utf8(ran?.stderr)?;
    ensure!(said.contains("localhost:7198 is unreachable") && !said.contains("looking up"), "{said}");
    Ok(())
}

async fn healthy(compose: &Compose) -> Result<()> {
    wait::until("all containers are healthy", async || {
        for number in compose.map().numbers() {
            let health = compose.inspect(&Compose::service(number), "{{.State.Health.Status}}")?;
            ensure!(health == "healthy", "server {number} is {health}");
        }
        Ok(())
    })
    .await
}

/// Runs the program in the container of a server.
fn kvorum(compose: &Compose, number: u16, arguments: &[&str]) -> Result<String> {
    compose.compose(&[&["exec", "-T", &Compose::service(number), "kvorum"], arguments].concat())
}

/// Checks from outside the containers that every server is a Sentinel that names the other Sentinels, and masters that can be reached.
async fn sentinels() -> Result<()> {
    const PORTS: [&str; 3] = ["26379", "26380", "26381"];
    for port in PORTS {
        wait::until("a Sentinel names the masters and the other Sentinels", async || {
            let mut sentinel = Connection::open(&format!("127.0.0.1:{port}")).await?;
            for shard in 0..3 {
                let name = format!("shard-{shard}");
                let told = texts(&sentinel.call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", &name]).await?);
                ensure!(told.len() == 2, "{port} knows no master of {name}: {told:?}");
                let role = Connection::open(&told.join(":")).await?.call(&["ROLE"]).await?;
                ensure!(texts(&role).first().is_some_and(|role| role == "master"), "{told:?} is {role}");
            }
            let others = sentinel.call(&["SENTINEL", "SENTINELS", "shard-0"]).await?;
            let others: Vec<Vec<String>> = others.items().unwrap_or_default().iter().map(texts).collect();
            for other in PORTS.into_iter().filter(|other| *other != port) {
                let is_named = others
                    .iter()
                    .any(|fields| fields[2..6] == ["ip", "127.0.0.1", "port", other].map(str::to_owned));
                ensure!(is_named, "{port} does not name {other}: {others:?}");
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn texts(reply: &Value) -> Vec<String> {
    reply.items().unwrap_or_default().iter().filter_map(Value::text).collect()
}

/// Checks that the image has no shell, does not run as root, and contains only the necessary files.
fn the_image_is_lean(compose: &Compose) -> Result<()> {
    let user = compose.inspect("kvorum-1", "{{.Config.User}}")?;
    ensure!(user == "10001:10001", "the server runs as {user:?}");
    let container = compose.container("kvorum-1")?;
    let files = succeed(Command::new("sh").args(["-c", &format!("docker export {container} | tar -t")]))?;
    let ours = [
        "kvorum",
        "usr/",
        "usr/local/",
        "usr/local/bin/",
        "usr/local/bin/kvorum",
        "usr/share/",
        "usr/share/doc/",
        "usr/share/doc/kvorum/",
        "usr/share/doc/kvorum/copyright",
        "data/",
        "backups/",
    ];
    // Files that the engine adds to every container.
    let engines = ["dev/", "etc/", "proc/", "sys/", ".dockerenv"];
    let odd = files.lines().find(|file| !ours.contains(file) && !engines.iter().any(|e| file.starts_with(e)));
    ensure!(odd.is_none(), "the image holds {odd:?}");
    Ok(())
}

/// A command that runs a script of the workspace with redis-py available.
fn python(script: &str) -> Result<Command> {
    let python = match std::env::var_os("KVORUM_PYTHON") {
        Some(path) => path.into(),
        None => binary::target_dir().join("python/bin/python"),
    };
    ensure!(python.exists(), "{} is not there: run `cargo xtask prepare` first", python.display());
    let mut command = Command::new(python);
    command.arg(binary::workspace().join(script));
    Ok(command)
}

/// Runs redis-py's `RedisCluster` outside the containers.
fn redis_py() -> Result<()> {
    let said =
        succeed(python("tests/compat/redis_py.py")?.args(["127.0.0.1", "7100"])).context("redis-py")?;
    eprint!("{said}");
    ensure!(said.ends_with(": ok\n"), "{said}");
    Ok(())
}
