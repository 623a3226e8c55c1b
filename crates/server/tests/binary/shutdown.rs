//! SHUTDOWN ends the process, in order.

use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Command, Stdio};

pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_client_ends_the_process() {
    let dir = tempfile::tempdir().unwrap();
    let ports = PortBlock::take().unwrap();
    let port = ports.base();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvorum"));
    command
        .args(["server", "--base-port", &port.to_string(), "--sentinel-port", "0", "--dir"])
        .arg(dir.path());
    let mut server = Process(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let connect = || Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port))?);
    let mut client = wait::blocking("the port is open", connect).unwrap();
    client.write_all(b"SHUTDOWN ABORT\r\nSHUTDOWN NOSAVE\r\n").unwrap();
    let mut replies = String::new();
    client.read_to_string(&mut replies).unwrap();
    // Redis answers nothing, either: the connection ends.
    assert_eq!(replies, "-ERR No shutdown in progress.\r\n");
    let status = wait::blocking("the process exits", || server.0.try_wait().unwrap()).unwrap();
    assert!(status.success(), "{status}");
}
