//! The manual's runbooks, on hosts with the package's paths, service user and write restrictions.

use std::process::Command;

use anyhow::Result;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary;

#[test]
fn the_runbooks_work_in_the_layout_of_the_package() -> Result<()> {
    let script = binary::workspace().join("tests/deploy/runbooks.py");
    succeed(Command::new(binary::python()?).arg("-B").arg(script).arg(binary::kvorum())).map(drop)
}
