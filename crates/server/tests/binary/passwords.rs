//! Passwords stay out of the process list and the log.

use crate::shutdown::Process;
use kvorum_testkit::client::blocking::Plain;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::os::process::command_line;
use kvorum_testkit::wait;
use std::fs::{File, read_to_string};
use std::process::Command;

#[test]
fn passwords_are_redacted() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let ports = PortBlock::take().unwrap();
    let sentinel = ports.sentinel();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvorum"));
    command.args(["server", "--requirepass=sesame1", "--requirepass", "sesame2", "--dir"]).arg(dir.path());
    command.args(["--base-port", &ports.base().to_string(), "--sentinel-port", &sentinel.to_string()]);
    command.env_remove(kvorum_platform::PORTABLE_VARIABLE);
    let server = Process(command.stderr(File::create(&log).unwrap()).spawn().unwrap());
    let mut client =
        wait::blocking("the port is open", || Plain::open(("127.0.0.1", sentinel)).ok()).unwrap();
    assert_eq!(client.call(&["AUTH", "sesame2"]).unwrap().text().as_deref(), Some("OK"));
    if let Some(shown) = command_line(server.0.id()) {
        assert!(shown.contains("server --requirepass=******* --requirepass ******* --dir"), "{shown}");
    }
    client.call(&["SENTINEL", "SET", "mymaster", "AUTH-PASS", "sesame3", "quorum", "2"]).unwrap();
    let logged = || read_to_string(&log).ok().filter(|text| text.contains("SENTINEL SET"));
    let text = wait::blocking("the command is logged", logged).unwrap();
    assert!(text.contains("AUTH-PASS (redacted) quorum 2") && !text.contains("sesame"), "{text}");
}
