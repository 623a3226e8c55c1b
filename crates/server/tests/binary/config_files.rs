//! Configuration, password, secret and ACL files as Redis and Windows editors write them.

use crate::shutdown::Process;
use kvorum_testkit::client::blocking::Plain;
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// What CONFIG REWRITE appends in Redis 8, for a user with the password `x`.
const REWRITTEN_USERS: &str = "\
    user ann on sanitize-payload #2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881 ~a* resetchannels \
    -@all +@read (~b* resetchannels -@all +set)\n\
    user default on nopass sanitize-payload ~* &* +@all\n";

/// A working directory with a redis.conf.
struct Setup {
    dir: TempDir,
    ports: PortBlock,
}

impl Setup {
    fn new(conf: &str) -> Setup {
        let setup = Setup { dir: tempfile::tempdir().unwrap(), ports: PortBlock::take().unwrap() };
        setup.write("redis.conf", conf);
        setup
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join(name), content).unwrap();
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvorum"));
        command.args(words).args(["redis.conf", "--sentinel-port=0", "--disk-reserve-bytes=128Mi"]);
        command.arg(format!("--port={}", self.ports.base())).current_dir(self.dir.path());
        command
    }

    /// The output of `config check`, or its error.
    fn check(&self) -> Result<String, String> {
        let output = self.command(&["config", "check"]).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!text.contains("sesame"), "{text}");
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn start(&self) -> (Process, Plain) {
        let server = Process(self.command(&["server"]).stderr(Stdio::null()).spawn().unwrap());
        let connect = || {
            let mut client = Plain::open(("127.0.0.1", self.ports.base())).ok()?;
            (!status(client.call(&["PING"]).ok()?).contains("LOADING")).then_some(client)
        };
        (server, wait::blocking("the server responds", connect).unwrap())
    }

    /// Waits until the cluster has stored the configured users and password.
    fn wait_for_users(&self, previous_record: &str) -> String {
        let path = self.dir.path().join("kvorum-standalone/access.json");
        let changed = || std::fs::read_to_string(&path).ok().filter(|record| record != previous_record);
        wait::blocking("the users are applied", changed).unwrap()
    }
}

fn status(reply: Reply) -> String {
    match reply {
        Reply::Error(text) => String::from_utf8(text).unwrap(),
        other => format!("{other:?}"),
    }
}

#[track_caller]
fn expect(client: &mut Plain, request: &[&str], part: &str) {
    let reply = status(client.call(request).unwrap());
    assert!(reply.contains(part), "{request:?}: {reply}");
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn user_lines_are_enforced_and_survive_a_rewrite() {
    let setup = Setup::new(&format!("requirepass sesame\n{REWRITTEN_USERS}user bob on \">two words\"\n"));
    let (server, mut client) = setup.start();
    expect(&mut client, &["GET", "a"], "NOAUTH");
    setup.wait_for_users("");
    expect(&mut client, &["AUTH", "bob", "two words"], "OK");
    expect(&mut client, &["AUTH", "ann", "x"], "OK");
    expect(&mut client, &["SET", "a", "1"], "NOPERM");
    expect(&mut client, &["SET", "b", "1"], "OK");
    expect(&mut client, &["AUTH", "sesame"], "OK");
    expect(&mut client, &["ACL", "SETUSER", "cid", "on", ">y", "~it's:ä"], "OK");
    expect(&mut client, &["ACL", "DELUSER", "bob"], "1");
    expect(&mut client, &["CONFIG", "SET", "requirepass", "new"], "OK");
    expect(&mut client, &["CONFIG", "REWRITE"], "OK");
    drop(server);

    std::fs::remove_dir_all(setup.dir.path().join("kvorum-standalone")).unwrap();
    let (_server, mut client) = setup.start();
    setup.wait_for_users("");
    expect(&mut client, &["AUTH", "bob", "two words"], "WRONGPASS");
    expect(&mut client, &["AUTH", "sesame"], "WRONGPASS");
    for [user, password] in [["default", "new"], ["ann", "x"], ["cid", "y"]] {
        expect(&mut client, &["AUTH", user, password], "OK");
    }
}

#[test]
fn a_new_user_line_keeps_a_password_that_was_set_at_runtime() {
    let setup = Setup::new(REWRITTEN_USERS);
    let (server, mut client) = setup.start();
    let record = setup.wait_for_users("");
    expect(&mut client, &["CONFIG", "SET", "requirepass", "new"], "OK");
    drop(server);

    setup.write("redis.conf", format!("{REWRITTEN_USERS}user bob on >y\n"));
    let (_server, mut client) = setup.start();
    setup.wait_for_users(&record);
    expect(&mut client, &["AUTH", "default", "wrong"], "WRONGPASS");
    expect(&mut client, &["AUTH", "bob", "y"], "OK");
    expect(&mut client, &["AUTH", "new"], "OK");
}

#[test]
fn utf16_files_are_decoded() {
    let setup = Setup::new("requirepass-file password\naclfile users\ncluster-secret-file secret\n");
    setup.write("password", utf16("sésame\r"));
    setup.write("users", utf16("# Users\r\nuser ann on >käse\r\n"));
    setup.write("secret", utf16(&format!("{}\r\n", "ab".repeat(32))));
    assert!(!setup.check().unwrap().contains("warning: requirepass"));
    let (_server, mut client) = setup.start();
    expect(&mut client, &["AUTH", "sésame"], "OK");
    expect(&mut client, &["AUTH", "ann", "käse"], "OK");
}

#[test]
fn invalid_text_is_an_error_that_names_the_file() {
    for (setting, content) in
        [("requirepass-file", &b"sesame\xe9"[..]), ("aclfile", b"user ann on >sesame\xe9")]
    {
        let setup = Setup::new(&format!("{setting} latin\n"));
        setup.write("latin", content);
        assert!(setup.check().unwrap_err().contains("latin: the file is not valid text"), "{setting}");
    }
    // ACL SAVE writes such names.
    let setup = Setup::new("aclfile saved\n");
    setup.write("saved", b"user ren\xe9 on nopass\n");
    setup.check().unwrap();
}

#[test]
fn a_password_with_outer_whitespace_is_kept_with_a_warning() {
    let setup = Setup::new("requirepass-file password\n");
    for (content, warning) in [
        (&b"sesame\xc2\xa0"[..], "trailing whitespace"),
        (b"# Production\nsesame\n", "other lines are ignored"),
        (b"sesame \r\n", "trailing whitespace"),
    ] {
        setup.write("password", content);
        assert!(setup.check().unwrap().contains(warning), "{warning}");
    }
    let (_server, mut client) = setup.start();
    expect(&mut client, &["AUTH", "sesame "], "OK");

    setup.write("redis.conf", "");
    let output = setup.command(&["config", "check"]).env("KVORUM_REQUIREPASS", "sesame\n").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("trailing whitespace") && !text.contains("sesame"), "{text}");
}

#[test]
fn the_check_names_what_would_surprise_an_operator() {
    let setup = Setup::new("");
    setup.write("empty", "");
    for (conf, warning) in [
        (
            "array-slice-size 4096\nlookahead 16\nts-duplicate-policy BLOCK\nts-num-threads 3",
            "array-slice-size, lookahead, ts-",
        ),
        (
            "loadmodule /m/redistimeseries.so\nloadmodule /m/redisearch.so",
            "search commands are not available",
        ),
        ("loadmodule /m/rejson.so", "JSON is built in"),
        ("loadmodule /m/redisbloom.so", "probabilistic types are built in"),
        ("aclfile empty", "defines no users"),
        ("user ann on >sesame", "full access without a password"),
        ("user default on >sesame\u{a0} ~*", "redis.conf:1: password: the value has leading or trailing"),
        ("requirepass sesame\nuser default on >other", "contradicts requirepass"),
    ] {
        setup.write("redis.conf", conf);
        assert!(setup.check().unwrap().contains(warning), "{conf}");
    }
    for (conf, error) in [
        ("aclfile empty\nuser ann", "redis.conf:2: `user` lines cannot be combined"),
        ("user ann on sesame", "redis.conf:1: word 4"),
        ("user ann\nUSER ann", "redis.conf:2: Duplicate user"),
        ("dir empty", "dir: this user cannot write"),
        ("dir empty/data", "dir: this user cannot write"),
    ] {
        setup.write("redis.conf", conf);
        assert!(setup.check().unwrap_err().contains(error), "{conf}");
    }
}
