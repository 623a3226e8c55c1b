//! A client of the Lua debugger, and sessions that Kvorum and Redis must answer alike.

use kvorum_testkit::client::blocking::Plain;
use kvorum_testkit::client::reply::Reply;

/// Each session has a script, and then a transcript that was recorded from Redis 8.6.
const SESSIONS: &str = include_str!("debugger_sessions.txt");

pub(crate) fn replay_sessions(port: u16) {
    for session in SESSIONS.split("===\n") {
        let (script, expected) = session.split_once("---\n").unwrap();
        let (mut client, mut transcript) = start(port, script.trim_end());
        for command in expected.lines().filter_map(|line| line.strip_prefix("> ")) {
            assert!(expected.starts_with(&transcript), "unexpected end of:\n{transcript}");
            transcript += &format!("> {command}\n{}", ask(&mut client, command));
        }
        assert_eq!(transcript, expected);
        assert!(client.receive().is_err(), "the connection is closed");
    }
}

/// Debugs a script with the key `k` and the argument `a`. Returns the first output.
pub(crate) fn start(port: u16, script: &str) -> (Plain, String) {
    let mut client = Plain::open(("127.0.0.1", port)).unwrap();
    assert_eq!(ask(&mut client, "SCRIPT DEBUG YES"), "OK");
    let reply = client.call(&["EVAL", script, "1", "k", "a"]).unwrap();
    let output = output(&mut client, reply);
    (client, output)
}

pub(crate) fn ask(client: &mut Plain, command: &str) -> String {
    let reply = client.call(&command.split(' ').collect::<Vec<_>>()).unwrap();
    output(client, reply)
}

/// The lines of a reply. At the end of a session, the script's reply follows.
pub(crate) fn output(client: &mut Plain, reply: Reply) -> String {
    let Reply::Array(mut lines) = reply else { return reply.render() };
    if lines.last().is_some_and(|line| line.render() == "<endsession>") {
        lines.push(client.receive().unwrap());
    }
    lines.iter().map(|line| line.render() + "\n").collect()
}
