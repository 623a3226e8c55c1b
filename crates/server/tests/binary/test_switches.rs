//! A server warns about each environment variable that is meant for tests.

use std::net::TcpListener;
use std::process::Command;

#[test]
fn each_test_switch_is_named_in_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    // The busy port ends the server after its first log lines.
    let busy = TcpListener::bind("127.0.0.1:0").unwrap();
    let base_port = busy.local_addr().unwrap().port() - 98;
    for variable in ["KVORUM_BOOT_ID", "KVORUM_CLOCK_OFFSET_MS", "KVORUM_FEATURE_LEVEL", "KVORUM_PORTABLE"] {
        let mut server = Command::new(env!("CARGO_BIN_EXE_kvorum"));
        server.args(["server", "--base-port", &base_port.to_string(), "--dir"]).arg(dir.path());
        let output = server.env_clear().env(variable, "1").output().unwrap();
        let log = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let warnings: Vec<&str> = log.lines().filter(|line| line.contains("for testing only")).collect();
        assert!(matches!(warnings[..], [line] if line.contains(variable)), "{log}");
    }
}
