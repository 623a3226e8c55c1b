//! The Lua debugger: its output, its isolation and its limits.

use crate::support::debugger::{ask, output, replay_sessions, start};
use crate::support::{Server, connect, create};
use kvorum_cluster::Mode;
use kvorum_testkit::client::blocking::Plain;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait;

/// The endpoint's distance from the base port.
const ENDPOINT: u16 = 200;
const WRITE: &str = "EVAL redis.call('set','k','real') 0";

async fn server(mode: Mode, shards: u16) -> (tempfile::TempDir, Server, Plain) {
    let dir = tempfile::tempdir().unwrap();
    let ports = PortBlock::take().unwrap();
    let server =
        Server::start(dir.path(), ports, |config| config.endpoint_port = config.base_port + ENDPOINT).await;
    create(&server, mode, shards, 1).await;
    for offset in (0..shards).chain([ENDPOINT]) {
        connect(server.base_port() + offset).await;
    }
    let mut client = open(server.base_port() + ENDPOINT);
    wait::eventually("there is a leader", || ask(&mut client, "SET k old") == "OK").await;
    (dir, server, client)
}

fn open(port: u16) -> Plain {
    Plain::open(("127.0.0.1", port)).unwrap()
}

#[track_caller]
fn check(client: &mut Plain, command: &str, expected: &str) {
    let reply = ask(client, command);
    assert!(reply.contains(expected), "{reply}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_match_those_recorded_from_redis() {
    let (_dir, server, _) = server(Mode::Standalone, 1).await;
    replay_sessions(server.base_port());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_and_other_clients_do_not_see_each_other() {
    let (_dir, server, mut other) = server(Mode::Cluster, 3).await;
    let mut subscriber = open(server.base_port());
    ask(&mut subscriber, "SUBSCRIBE c");
    let (mut client, _) = start(server.base_port() + ENDPOINT, "return 1");
    check(&mut other, "SET k new", "OK");
    check(&mut other, "SCRIPT KILL", "NOTBUSY");
    check(&mut client, "r getdel k", "old");
    check(&mut client, "r publish c debugged", "<reply>");
    check(&mut client, "r info keyspace", "# Keyspace");
    check(&mut client, "r slowlog reset", "not allowed from a debugged script");
    check(&mut client, "help", "redis.breakpoint()");
    check(&mut client, "c", "(integer) 1");
    check(&mut other, "GET k", "new");
    check(&mut other, "EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 k", "NOSCRIPT");
    ask(&mut other, "PUBLISH c real");
    assert!(subscriber.receive().unwrap().render().contains("real"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_that_cannot_be_debugged_does_not_run() {
    let (_dir, server, mut other) = server(Mode::Standalone, 1).await;
    let mut client = open(server.base_port());
    for (command, expected) in [
        ("SCRIPT HELP", "Debugs the next EVAL"),
        ("MULTI", "OK"),
        ("SCRIPT DEBUG YES", "QUEUED"),
        ("EXEC", "outside a pipeline"),
        ("SCRIPT DEBUG YES", "OK"),
        ("EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", "use EVAL instead"),
        ("FCALL f 0", "cannot be debugged"),
        ("MULTI", "OK"),
        (WRITE, "cannot be debugged"),
        ("EXEC", "EXECABORT"),
        ("SCRIPT DEBUG NO", "OK"),
        ("EVAL return(7) 0", "(integer) 7"),
        ("SCRIPT DEBUG SYNC", "replicated log"),
        (WRITE, "<endsession>\n(error) ERR SCRIPT DEBUG SYNC"),
    ] {
        check(&mut client, command, expected);
    }
    check(&mut other, "GET k", "old");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acls_apply() {
    let (_dir, server, mut other) = server(Mode::Standalone, 1).await;
    check(&mut other, "ACL SETUSER dev on nopass +@all ~dev", "OK");
    let mut client = open(server.base_port());
    check(&mut client, "AUTH dev x", "OK");
    check(&mut client, "SCRIPT DEBUG YES", "OK");
    check(&mut client, "EVAL return 1 k", "NOPERM");
    check(&mut client, "EVAL_RO return 0", "Stopped at 1");
    check(&mut client, "r get k", "<error> ACL failure");
    check(&mut client, "r del dev", "<error> Write commands are not allowed");
    check(&mut other, "ACL DELUSER dev", "1");
    wait::eventually("the session ends", || client.call(&["p"]).is_err()).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_are_few_and_end_with_their_client_or_server() {
    let (_dir, server, _) = server(Mode::Standalone, 1).await;
    let session = || start(server.base_port(), "while true do end");
    let mut sessions: Vec<_> = (0..4).map(|_| session()).collect();
    assert!(session().1.contains("already being debugged"));
    sessions.pop();
    wait::eventually("a session can start", || session().1.contains("Stopped at 1")).await;
    server.stop().await;
    assert!(sessions[0].0.call(&["p"]).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_time_and_memory_are_limited() {
    let (_dir, server, mut other) = server(Mode::Standalone, 1).await;
    check(&mut other, "CONFIG SET busy-reply-threshold 1", "OK");
    check(&mut other, "CONFIG SET server-memory 128mb", "OK");
    let value = "x".repeat(100_000);
    let mut overwrite = || {
        for key in 0..200 {
            check(&mut other, &format!("SET {key} {value}"), "OK");
        }
    };
    overwrite();
    let (mut client, _) = start(server.base_port(), "while true do end");
    check(&mut client, "c", "timeout reached");
    let flood = ask(&mut client, "e local t = {} for i = 1, 30 do t[i] = t redis.debug(t) end");
    assert!(flood.starts_with("<hint> Too much output") && flood.len() < 1 << 20);
    overwrite();
    let end = client.receive().unwrap();
    assert!(output(&mut client, end).starts_with("<endsession>\n(error) OOM"));
    server.stop().await;
}
