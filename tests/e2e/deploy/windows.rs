//! `kvorum-proxy.exe` under Wine against Linux servers, and the NuGet package that carries it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_jepsen::{ExactlyOncePlan, Verdict};
use kvorum_testkit::client::http;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::golden::play_through;
use kvorum_testkit::os::{binary, wine};
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Proxy, ProxyProgram, Shape, Via};
use kvorum_xtask::{cargo, tools};

use crate::suite::develop::dotnet::{self, build_tests, run_tests};
use crate::suite::faults::exactly_once;
use crate::suite::reference::golden_scripts::STANDALONE;

/// Every fourth one is a transfer of the lead, so 21 are kills, pauses and partitions.
const FAULTS: u32 = 28;

/// Wine's cost of a request grows with the open connections, so the 300 clients of the workloads send less often.
const PAUSE: Duration = Duration::from_millis(150);

/// The NuGet package. The Windows executable lies beside it.
static PACKAGE: LazyLock<PathBuf> = LazyLock::new(|| {
    let mut build = cargo::command(&["xtask", "nuget", "--lint", "--profile=release", "--linux-bin"]);
    succeed(build.arg(dotnet::linux_proxy())).expect("the package must build").trim_end().into()
});

fn executable() -> PathBuf {
    PACKAGE.with_file_name("kvorum-proxy.exe")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn golden_scripts_hold() -> Result<()> {
    let program = ProxyProgram::Windows(executable());
    let cluster =
        Cluster::start_with_optional_tls(binary::kvorum(), crate::suite::steady_endpoints()).await?;
    let proxy = Proxy::start_program(&cluster, &program, &[&cluster.upstream_tls_flag()]).await?;
    let redis = Redis::reference(&[])?;
    play_through(Via::Proxy, &STANDALONE, &proxy.addr(), Some(&redis.addr()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_workloads_notice_no_kill_pause_or_partition() {
    for plan in [exactly_once::sharded(Via::Proxy), exactly_once::standalone(Via::Proxy)] {
        let plan =
            ExactlyOncePlan { faults: FAULTS, pause: PAUSE, windows_proxy: Some(executable()), ..plan };
        assert_eq!(plan.run().await, Verdict::Held);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_has_tls_users_probes_and_the_rule_for_pauses() -> Result<()> {
    let program = ProxyProgram::Windows(executable());
    let cluster = Cluster::start_with_optional_tls(binary::kvorum(), Shape::standalone(1, "none")).await?;
    cluster.connect(1, 0).await?.expect("ACL SETUSER app on >secret ~app:* +@all => OK").await?;
    let flags = [
        &cluster.upstream_tls_flag(),
        &format!("--tls-cert-file={}", cluster.tls_file("server.crt").display()),
        &format!("--tls-key-file={}", cluster.tls_file("server.key").display()),
        "--tls=optional",
        "--threads=2",
    ];
    let mut proxy = Proxy::start_program(&cluster, &program, &flags).await?;
    let mut client = cluster.connect_tls(&proxy.addr(), None).await?;
    client.expect("AUTH app wrong => WRONGPASS").await?;
    client.expect("AUTH app secret => OK").await?;
    client.expect("SET other 1 => NOPERM").await?;
    client.expect("SET app:k old => OK").await?;

    let is_ready = async || http::get(&proxy.http_addr(), "/readyz").await.is_ok_and(|it| it.status == 200);
    wait::until("the proxy is ready", is_ready).await?;
    let metrics = http::get(&proxy.http_addr(), "/metrics").await?.body;
    for name in ["kvorum_proxy_connected", "process_resident_memory_bytes", "process_cpu_seconds_total"] {
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)).context(name)?;
        ensure!(value.trim().parse::<f64>()? > 0.0, "{name}{value}");
    }

    proxy.freeze()?;
    client.send(&["SET", "app:k", "late"]).await?;
    // Longer than the default of `stall-limit-ms`.
    tokio::time::sleep(Duration::from_secs(5)).await;
    proxy.thaw()?;
    ensure!(client.receive_within(TIMEOUT).await.is_err(), "the request from before the pause was answered");
    cluster.connect(1, 0).await?.expect("GET app:k => old").await?;
    ensure!(proxy.stop().await?.success(), "{}", proxy.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_refuses_a_client_of_no_known_user_and_has_no_unix_socket() -> Result<()> {
    let program = ProxyProgram::Windows(executable());
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let proxy = Proxy::start_program(&cluster, &program, &["--protected-mode=yes"]).await?;
    proxy.connect().await?.expect("PING => DENIED The cluster has no password").await?;
    let mut with_socket = wine::command(&executable())?;
    with_socket.args(["--child", "--seeds", &cluster.addr(1, 0), "--unixsocket=socket"]);
    let said = dotnet::run(&mut with_socket).err().context("it has started")?.to_string();
    ensure!(said.contains("unix socket socket: not supported on Windows"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_package_works_on_linux_and_under_wine() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let tests = build_against_package(folder.path())?;
    let installed = folder.path().join("packages/kvorum.proxy").join(env!("CARGO_PKG_VERSION"));
    let manifest = fs::read_to_string(installed.join("kvorum.proxy.nuspec"))?;
    ensure!(!manifest.contains("<dependency"), "{manifest}");

    // As after a deployment in a ZIP file.
    fs::set_permissions(tests.with_file_name("kvorum-proxy"), Permissions::from_mode(0o644))?;
    let mut on_linux = tools::dotnet();
    on_linux.arg(&tests);
    run_tests(on_linux).await?;
    let mut on_windows = wine::command(&tools::windows_dotnet())?;
    on_windows.arg(&tests);
    run_tests(on_windows).await?;
    fs::copy(
        installed.join("lib/netstandard2.0/Kvorum.Proxy.dll"),
        tests.with_file_name("Kvorum.Proxy.dll"),
    )?;
    dotnet::run(tools::dotnet().arg(&tests).arg("WithoutCluster"))?;
    run_on_mono(&installed.join("lib/net462/Kvorum.Proxy.dll"))
}

fn build_against_package(folder: &Path) -> Result<PathBuf> {
    let source = PACKAGE.parent().context("a folder")?;
    let version = env!("CARGO_PKG_VERSION");
    build_tests(
        folder,
        &[format!("-p:PackageUnderTest={version}"), format!("-p:RestoreSources={}", source.display())],
    )
}

/// Mono lets no child inherit a socket, so here the proxy opens one of its own.
fn run_on_mono(library: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    fs::copy(library, folder.path().join("Kvorum.Proxy.dll"))?;
    let script = format!("#!/bin/sh\nexec '{}' --child\n", dotnet::linux_proxy().display());
    fs::write(folder.path().join("kvorum-proxy"), script)?;
    let mut compile = Command::new("mcs");
    compile.args([
        "-sdk:4.6.2",
        "-define:NETFRAMEWORK",
        "-warnaserror",
        "-reference:Kvorum.Proxy.dll",
        "-out:Tests.exe",
    ]);
    dotnet::run(compile.arg(binary::workspace().join("dotnet/Tests/*.cs")).current_dir(&folder))?;
    dotnet::run(Command::new("mono").args(["Tests.exe", "OnFramework"]).current_dir(&folder))
}
