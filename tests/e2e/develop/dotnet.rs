//! The .NET library of `dotnet/` on Linux. Its build also lints it. The suite `windows` tests its package.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, Shape};
use kvorum_xtask::tools::dotnet;

/// The `kvorum-proxy` that belongs to the program under test.
pub(crate) fn linux_proxy() -> PathBuf {
    binary::kvorum().with_file_name("kvorum-proxy")
}

/// Builds the test program in `folder`, and returns its path.
pub(crate) fn build_tests(folder: &Path, properties: &[String]) -> Result<PathBuf> {
    let mut build = dotnet();
    build.args(["build", "dotnet/Tests", "--verbosity=quiet", "--disable-build-servers"]).args(properties);
    // The shared folder would keep the first package of a version for ever.
    run(build.env("NUGET_PACKAGES", folder.join("packages")).arg("--artifacts-path").arg(folder))?;
    Ok(folder.join("bin/Tests/debug/Tests.dll"))
}

/// Runs all tests with a command that starts the test program.
pub(crate) async fn run_tests(mut tests: Command) -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    run(tests.args(["WithoutCluster", "WithCluster"]).env("KVORUM_PROXY_SEEDS", cluster.addr(1, 0)))
}

/// Fails with the output of the command, unless that succeeds.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let log = tempfile::NamedTempFile::new()?;
    let output: &File = log.as_file();
    let status =
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?).status()?;
    let said = String::from_utf8_lossy(&std::fs::read(log.path())?).into_owned();
    ensure!(status.success(), "{command:?}: {status}\n{said}");
    print!("{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_library_keeps_a_proxy_running_on_its_port() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut tests = dotnet();
    tests.arg(build_tests(folder.path(), &[])?).env("KVORUM_EXECUTABLE", linux_proxy());
    run_tests(tests).await
}
