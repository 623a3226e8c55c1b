//! Users, their rules and their files, without a cluster. The suite `acl` compares the verdicts with those of Redis.

use super::file::AclFile;
use super::*;
use crate::process::COMMAND_SET;
use kvorum_keyspace::Flags;
use proptest::prelude::*;

pub(crate) fn split(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

pub(crate) fn user(rules: &str) -> User {
    User::new(&COMMAND_SET.acl, b"ann").with_rules(&split(rules), 1).unwrap()
}

fn check(user: &User, line: &str) -> Result<(), Denial> {
    let args = split(line);
    user.check(named(crate::command::lookup(args[0]).unwrap(), &args), 0, &args)
}

#[test]
fn every_command_of_every_port_needs_a_right() {
    let (nothing, no_keys) = (user("on allkeys allchannels"), user("on +@all"));
    for entry in COMMAND_SET.acl.entries() {
        let (command, name) = (entry.command, entry.command.name);
        assert_eq!(nothing.check(command, 0, &[b"x"]).is_ok(), command.flags.has(Flags::NO_AUTH), "{name}");
        assert_eq!(user(&format!("+{name}")).check(command, 0, &[b"x"]), Ok(()), "{name}");
        // A command that names a key or a channel in its usage has to say where it is.
        let words =
            command.usage.split(|letter: char| !letter.is_ascii_alphanumeric() && !"-_".contains(letter));
        let names_data = words
            .into_iter()
            .any(|word| ["key", "source", "destination", "channel", "shardchannel"].contains(&word));
        let only_names =
            ["debug", "cluster|keyslot", "pubsub|", "unsubscribe"].iter().any(|other| name.contains(other));
        if names_data && !only_names {
            let forms = ["1 1 1 1 1 1", "1 1 1 1 1 STREAMS 1 1"]
                .map(|rest| format!("{} {rest}", name.replace('|', " ")));
            assert!(forms.iter().any(|line| no_keys.check(command, 0, &split(line)).is_err()), "{name}");
        }
    }
    let exempt = COMMAND_SET.acl.entries().iter().filter(|entry| entry.command.flags.has(Flags::NO_AUTH));
    let mut exempt: Vec<&str> = exempt.map(|entry| entry.command.name).collect();
    exempt.sort_unstable();
    assert_eq!(
        exempt.join(" "),
        "auth hello kvorum|attach kvorum|check kvorum|clients kvorum|databases kvorum|feed kvorum|for kvorum|link kvorum|propagation kvorum|publisher kvorum|refused-across-slots kvorum|rejected-select kvorum|report kvorum|run kvorum|status quit reset"
    );
}

#[test]
fn no_option_reaches_a_key_that_the_user_may_not_use() {
    let ann = user("+@all ~a*");
    assert_eq!(check(&ann, "GEORADIUS a 0 0 1 km STORE a STORE b"), Err(Denial::Key(9)));
    assert_eq!(check(&ann, "SORT a STORE a STORE b"), Err(Denial::Key(5)));
    assert_eq!(check(&ann, "SORT a BY b*"), Err(Denial::Sort("BY")));
    assert_eq!(check(&ann, "SORT_RO a LIMIT 0 1 GET b*"), Err(Denial::Sort("GET")));
    assert_eq!(check(&ann, "SORT a BY nosort"), Ok(()));
    assert_eq!(check(&user("+@all ~a* %R~*"), "SORT a BY b* GET c* STORE a"), Ok(()));
    // The right is that of the command that the client names, not of the read that it runs as.
    assert_eq!(check(&user("+sort_ro allkeys"), "SORT a"), Err(Denial::Command));
}

#[test]
fn rules_of_a_later_version_never_give_more() {
    let stored = |rules: &str| {
        let rules = rules.split(' ').map(str::to_owned).collect();
        User::from_stored(&COMMAND_SET.acl, "ann", &kvorum_cluster::StoredUser { rules, credentials_ms: 0 })
    };
    assert_eq!(check(&stored("on ~* +@all -later +@later"), "GET a"), Ok(()));
    for rules in ["on ~* +@all -@later", "on ~* +@all databases=1"] {
        assert_eq!(check(&stored(rules), "GET a"), Err(Denial::Command), "{rules}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_user_comes_back_from_the_cluster_and_from_a_file(
        rules in prop::collection::vec(
            r"on|off|nopass|reset|>\PC{0,3}|(~|%R~|%W~|%RW~|&)[a*\\ä)(]{0,2}|[+-](@read|@all|get|client|client\|id|select)|\+select\|0|\(~[a*] \+get\)",
            0..8,
        )
    ) {
        let rules: Vec<&[u8]> = rules.iter().map(String::as_bytes).collect();
        let Ok(user) = User::new(&COMMAND_SET.acl, "änn".as_bytes()).with_rules(&rules, 0) else { return Ok(()) };
        prop_assert_eq!(&User::from_stored(&COMMAND_SET.acl, &to_text(&user.name), &user.stored()), &user);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, user.line()).unwrap();
        prop_assert_eq!(&*AclFile::read(&COMMAND_SET.acl, file.path().to_str().unwrap()).unwrap().users[&user.name], &user);
    }
}

#[test]
fn a_file_is_read_as_people_write_it_and_its_errors_quote_no_password() {
    let read = |text: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let path = file.path().to_str().unwrap();
        AclFile::read(&COMMAND_SET.acl, path)
            .map(|file| file.users.len())
            .map_err(|why| why.replace(path, ""))
    };
    assert_eq!(read("\u{feff}# users\r\n\r\n  user  a\ton >x (~a +get)\r\nuser b"), Ok(2));
    assert_eq!(read("user a\nuser a").unwrap_err(), ":2: Duplicate user 'a' found");
    assert_eq!(read("user a +nope").unwrap_err(), ":1: +nope: Unknown command or category name in ACL");
    assert_eq!(
        read("user a secret").unwrap_err(),
        ":1: word 3 (hidden, as it may be a password): Syntax error"
    );
    assert_eq!(read("user a allkey").unwrap_err(), ":1: allkey: Syntax error");
    assert_eq!(read("user a on # mine").unwrap_err(), ":1: a comment must be on its own line");
    assert_eq!(read("\u{feff}# users\r\nuser a alldbs\r\nuser b\r\n"), Ok(2));
    assert!(read("# users\ruser a alldbs\r").unwrap_err().contains("CR line endings"));
    let error = read("user a +get\u{a0}>secret").unwrap_err();
    assert!(error.contains("word 3 (hidden") && !error.contains("secret"), "{error}");
    assert!(read("a on").unwrap_err().starts_with(":1: should start with user"));
}

#[test]
fn a_label_query_reads_only_the_keys_of_selectors_that_allow_it() {
    let ann = Arc::new(user("+ts.mget ~shop:* (+get ~hr:*) (+ts.mget ~web:*)"));
    let readable = ann.readable_keys(0, &split("TS.MGET FILTER a=b"));
    assert_eq!(["shop:1", "hr:1", "web:1"].map(|key| readable(key.as_bytes())), [true, false, true]);
}

#[test]
fn wait_and_waitaof_have_the_categories_of_redis_7_4() {
    for name in ["wait", "waitaof"] {
        let categories: Vec<_> = COMMAND_SET.acl.find(name.as_bytes()).unwrap().acl_categories().collect();
        assert_eq!(categories, ["slow", "blocking", "connection"], "{name}");
    }
}

#[test]
fn rules_keep_the_names_of_absent_commands_and_categories() {
    let rules = "-@all +get +arcount -vadd +@json -@search +client|capa -commandlog|reset +json.debug|memory";
    let ann = user(&format!("~* {}", rules.to_uppercase()));
    assert!(ann.line().ends_with(rules.as_bytes()));
    assert_eq!(User::from_stored(&COMMAND_SET.acl, "ann", &ann.stored()), ann);
    assert_eq!(check(&ann, "GET a"), Ok(()));
    assert_eq!(check(&ann, "CLIENT ID"), Err(Denial::Command));
    for typo in ["+json.gett", "-@jsonn", "+client|capa|x"] {
        assert!(ann.with_rules(&split(typo), 1).is_err(), "{typo}");
    }
    for line in include_str!("../command/known-commands.txt").lines() {
        user(&format!("-{}", line.split_once('\t').unwrap().0));
    }
}

#[test]
fn module_commands_need_their_category_and_all_their_keys() {
    for (category, line, key) in [
        ("json", "JSON.MGET a b $", 2),
        ("json", "JSON.MSET a $ 1 b $ 2", 4),
        ("json", "JSON.DEBUG MEMORY b", 2),
        ("bloom", "BF.ADD b x", 1),
        ("cuckoo", "CF.COMPACT b", 1),
        ("cms", "CMS.MERGE a 2 a b WEIGHTS 1 1", 4),
        ("topk", "TOPK.LIST b", 1),
        ("tdigest", "TDIGEST.MERGE a 2 a b OVERRIDE", 4),
    ] {
        assert_eq!(check(&user(&format!("+@{category} ~a ~b")), line), Ok(()), "{line}");
        assert_eq!(check(&user(&format!("+@{category} ~a")), line), Err(Denial::Key(key)), "{line}");
        assert_eq!(check(&user(&format!("+@all -@{category} ~*")), line), Err(Denial::Command), "{line}");
    }
    let write_only = user("+@all %W~a");
    assert_eq!(check(&write_only, "JSON.SET a $ 1"), Ok(()));
    for line in ["JSON.GET a", "JSON.ARRPOP a", "JSON.NUMINCRBY a $ 0", "TOPK.ADD a x", "CMS.MERGE a 1 a"] {
        assert!(check(&write_only, line).is_err(), "{line}");
    }
}

#[test]
fn a_cluster_cursor_needs_no_key_permission() {
    assert_eq!(check(&user("+@keyspace ~a"), "CLUSTERSCAN 0-{b}-0"), Ok(()));
}

#[test]
fn database_rules_are_read_and_shown_as_in_valkey() {
    for (rules, shown) in [
        ("db=2,1 DB=3,1,1", " db=1,3"),
        ("resetdbs", " resetdbs"),
        ("db=1 alldbs", ""),
        ("db=200", " db=200"),
    ] {
        let ann = user(rules);
        assert_eq!(
            String::from_utf8(ann.line()).unwrap(),
            format!("user ann off resetchannels{shown} -@all")
        );
        assert_eq!(User::from_stored(&COMMAND_SET.acl, "ann", &ann.stored()), ann);
        assert_eq!(ann.stored().names_databases(), !shown.is_empty());
    }
    assert!(user("(+get db=1)").stored().names_databases());
    for (rule, why) in [
        ("db=", "Syntax error"),
        ("db=1,", "Syntax error"),
        ("db=one", "Syntax error"),
        ("db=-1", "The provided database ID is out of range"),
        ("db=99999999999", "The provided database ID is out of range"),
    ] {
        let error = user("on").with_rules(&split(rule), 1).unwrap_err();
        assert!(error.text().ends_with(why.as_bytes()), "{rule}");
    }
}

#[test]
fn a_confined_user_can_neither_use_nor_name_another_database() {
    let ann = user("on ~* &* +@all db=1,2");
    let check_in = |db, line| {
        let args = split(line);
        ann.check(named(crate::command::lookup(args[0]).unwrap(), &args), db, &args)
    };
    for line in
        ["PING", "INFO", "PUBLISH c m", "SCRIPT LOAD x", "SELECT 1", "SELECT 99", "SWAPDB 1 2", "MULTI"]
    {
        assert_eq!(check_in(0, line), Ok(()), "{line}");
    }
    for line in [
        "GET k",
        "DBSIZE",
        "FLUSHDB",
        "WATCH k",
        "EVAL x 0",
        "MOVE k 1",
        "TS.MGET FILTER a=b",
        "MEMORY USAGE k",
        "MIGRATE h 1 k 0 1",
        "CLUSTER GETKEYSINSLOT 1 1",
    ] {
        assert_eq!((check_in(0, line), check_in(1, line)), (Err(Denial::Database(None)), Ok(())), "{line}");
    }
    for (line, index) in
        [("SELECT 0", 1), ("SWAPDB 1 3", 2), ("MOVE k 0", 2), ("COPY a b DB 2 REPLACE db 0", 7)]
    {
        assert_eq!(check_in(1, line), Err(Denial::Database(Some(index))), "{line}");
    }
    for line in ["FLUSHALL", "MONITOR", "SYNC", "SLOWLOG GET", "HOTKEYS GET", "DEBUG DIGEST"] {
        assert_eq!(check_in(1, line), Err(Denial::Database(None)), "{line}");
    }
}

#[test]
fn each_selector_has_its_own_databases() {
    let ann = Arc::new(user("on +@all ~a* db=1 (+@all ~* db=2)"));
    let finds = |db| Arc::clone(&ann).readable_keys(db, &split("TS.MGET FILTER a=b"))(b"b");
    assert_eq!([0, 1, 2].map(finds), [false, false, true]);
    assert_eq!([0, 1, 2].map(|db| ann.may_read(db, b"a")), [false, true, true]);
    assert!(!ann.reads_all_keys());
}
