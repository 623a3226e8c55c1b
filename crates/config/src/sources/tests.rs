//! Configurations as people write them, from each source.

use super::*;
use crate::settings::ROWS;
use crate::values::{PeerAddresses, TlsMode};
use clap::{Args as _, FromArgMatches as _};

const EMPTY: DataDirectory = DataDirectory { has_unguarded_cluster: |_| false, has_users: |_| false };

fn no_env(_: &str) -> Option<String> {
    None
}

fn in_file(text: &str) -> Result<Config, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("kvorum.toml");
    std::fs::write(&path, text).unwrap();
    Config::load(Some(&path), &no_env, Source::default(), EMPTY)
        .map_err(|e| e.to_string().replace(&dir.path().display().to_string(), "DIR"))
}

#[test]
fn an_empty_variable_turns_no_protection_off() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "requirepass = 'x'\ntls = 'required'\ncluster-secret-file = '/s'\naclfile = '/u'")
        .unwrap();
    let names = ["REQUIREPASS", "TLS", "CLUSTER_SECRET_FILE", "ACLFILE"].map(|name| format!("KVORUM_{name}"));
    let empty = |name: &str| names.iter().any(|other| other == name).then(String::new);
    let load = |env: &dyn Fn(&str) -> Option<String>| {
        Config::load(Some(file.path()), env, Source::default(), EMPTY).unwrap()
    };
    assert_eq!(load(&empty), load(&no_env));
}

#[test]
fn an_empty_file_gives_the_documented_defaults() {
    let config = in_file("").unwrap();
    assert_eq!((config.base_port, config.peer_port()), (7100, 7198));
    assert_eq!(config.http(), Some("127.0.0.1:7199".parse().unwrap()));
    let timing = (config.heartbeat_ms, config.election_timeout_min_ms, config.election_timeout_max_ms);
    assert_eq!(timing, (100, 150, 500));
}

#[test]
fn time_series_settings_are_read_from_both_formats() {
    let toml = "ts-retention-policy = '1d'\nts-ignore-max-val-diff = 0.5\nts-compaction-policy = 'MAX:60s:1d;avg:1h:0'";
    let conf =
        "ts-retention-policy 86400000\nts-ignore-max-val-diff 0.5\nts-compaction-policy max:1M:1d;avg:1h:0";
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [("kvorum.toml", toml), ("redis.conf", conf)] {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        let config = Config::load(Some(&path), &no_env, Source::default(), EMPTY).unwrap();
        assert_eq!(
            Vec::from_iter(config.cluster.flags()),
            [
                "--ts-retention-policy=86400000",
                "--ts-ignore-max-val-diff=0.500000",
                "--ts-compaction-policy=max:1M:1d;avg:1h:0d"
            ]
        );
    }
    assert!(in_file("ts-chunk-size-bytes = 50").unwrap().warnings.concat().contains("multiple of 8"));
}

#[test]
fn filter_settings_are_read_from_both_formats() {
    let toml = in_file("bf-error-rate = 1e-3\ncf-bucket-size = 4");
    let conf = in_redis_conf("bf-error-rate 0.001\ncf-bucket-size 4", "");
    for config in [toml.unwrap(), conf.unwrap()] {
        assert_eq!(Vec::from_iter(config.cluster.flags()), ["--bf-error-rate=0.001", "--cf-bucket-size=4"]);
    }
}

#[test]
fn invalid_values_that_a_release_ignored_only_warn() {
    for line in [
        "ts-compaction-policy 0",
        "ts-duplicate-policy \"\"",
        "ts-retention-policy BLOCK",
        "ts-chunk-size-bytes 100",
        "ts-encoding gorilla",
        "bf-error-rate 2",
        "bf-initial-size 10 20",
        "cf-bucket-size 0",
        "stream-idmp-duration 0",
        "stream-idmp-maxsize 0",
        "cluster-slot-stats-enabled maybe",
    ] {
        let config = in_redis_conf(line, "").unwrap();
        assert!(config.warnings.concat().contains(": ignored: "), "{line}");
        assert!(config.cluster.by_name().is_empty(), "{line}");
    }
    assert!(in_redis_conf("ts-duplicate-policy newest", "").is_err());
}

#[test]
fn settings_of_the_cluster_stand_beside_those_of_the_server() {
    let config = in_file("maxmemory = \"1kb\" # small\ntimeout = 7\n'hll-sparse-max-bytes' = 1_000").unwrap();
    assert_eq!(Vec::from_iter(config.cluster.flags()), ["--maxmemory=1024", "--hll-sparse-max-bytes=1000"]);
    assert_eq!(config.timeout, 7);
    let error = in_file("\nmaxmemory = true").unwrap_err();
    assert_eq!(
        error,
        "DIR/kvorum.toml:2: maxmemory: expected a number of bytes, such as 1048576, 512mb or 1.5GiB"
    );
    assert!(in_file("maxmemory = 1\ntimeout = \"x\"").unwrap_err().contains(":2: timeout"));
}

#[test]
fn http_has_a_port_and_an_address_of_its_own_or_none() {
    let http = |text: &str| in_file(text).map(|config| config.http().map(|address| address.to_string()));
    assert_eq!(http("base-port = 7000"), Ok(Some("127.0.0.1:7099".to_owned())));
    assert_eq!(http("http-port = 9000\nhttp-bind = \"::1\""), Ok(Some("[::1]:9000".to_owned())));
    assert_eq!(http("http-port = 0"), Ok(None));
    assert!(http("http-port = 7198").is_err_and(|error| error.to_string().contains("http-port")));
}

#[test]
fn sentinel_has_the_usual_port_another_one_or_none() {
    let port = |text: &str| in_file(text).unwrap().sentinel().map(|address| address.to_string());
    assert_eq!(port(""), Some("127.0.0.1:26379".to_owned()));
    assert_eq!(in_file("").unwrap().sentinel_port.0, None, "nobody asked for it");
    assert_eq!(port("sentinel-port = 5000"), Some("127.0.0.1:5000".to_owned()));
    assert_eq!(port("sentinel-port = 0"), None);
}

#[test]
fn the_documented_default_is_the_one_in_force() {
    let shown = format!("{:?}", Config::default());
    for row in ROWS.iter().filter(|row| row.field != "dir") {
        let (_, default) = row.help.rsplit_once("[default: ").unwrap_or_else(|| panic!("{}", row.help));
        let default = default.trim_end_matches(']');
        let field = format!(" {}: ", row.field);
        let (_, value) = shown.split_once(&field).unwrap();
        assert!(
            value.to_lowercase().trim_start_matches('"').starts_with(default),
            "{field}{default} but {value}"
        );
    }
}

#[test]
fn flags_win_over_the_environment_and_that_over_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("kvorum.toml");
    std::fs::write(&path, "base-port = 1000\nmaxclients = 7\ntimeout = 3\n").unwrap();
    let env = |name: &str| match name {
        "KVORUM_BASE_PORT" => Some("2000".to_owned()),
        "KVORUM_MAXCLIENTS" => Some("8".to_owned()),
        _ => None,
    };
    let flags = Source::default().with("base-port", Some(3000));
    let config = Config::load(Some(&path), &env, flags, EMPTY).unwrap();
    assert_eq!((config.base_port, config.maxclients, config.timeout), (3000, 8, 3));
}

#[test]
fn paths_in_the_file_are_relative_to_its_folder() {
    assert!(in_file("").unwrap().dir.is_absolute());
    assert!(in_file("dir = \"data\"").unwrap().dir.ends_with("data"));
    assert_eq!(in_file("dir = \"/srv/kvorum\"").unwrap().dir, Path::new("/srv/kvorum"));
    let none = Config::load(None, &no_env, Source::default(), EMPTY).unwrap_err();
    assert_eq!(none.to_string(), "dir: a data directory is required without a TOML file");
}

#[test]
fn clients_and_servers_may_be_told_different_addresses() {
    let config = in_file("announce-host = \"db.example\"").unwrap();
    assert_eq!((config.announced_port(), config.peer_host()), (7100, "db.example"));
    let split = "announce-host = \"db.example\"\nannounce-port = 17100\npeer-host = \"inner\"\n\
                 [peer-addresses]\n\"inner-2:7198\" = \"127.0.0.1:9000\"\n";
    let config = in_file(split).unwrap();
    assert_eq!((config.announced_port(), config.peer_host()), (17100, "inner"));
    assert_eq!(config.peer_addresses.announced_to_used()["inner-2:7198"], "127.0.0.1:9000");
    assert_eq!(config.peer_addresses, "inner-2:7198 = 127.0.0.1:9000,".parse().unwrap());
    assert_eq!(config.announced_sentinel_port(), None);
    let mapped = in_file("sentinel-announce-port = 36379").unwrap();
    assert_eq!((mapped.announced_sentinel_port(), mapped.sentinel().unwrap().port()), (Some(36_379), 26_379));
    for (wrong, why) in [
        ("peer-host = \"0.0.0.0\"", "peer-host: 0.0.0.0 is a wildcard address"),
        ("announce-port = 65500", "announce-port: 65500 is out of range"),
        (
            "[peer-addresses]\n\"inner\" = \"a:1\"",
            "DIR/kvorum.toml:1: peer-addresses: invalid address \"inner\": expected host:port",
        ),
    ] {
        let error = in_file(wrong).unwrap_err();
        assert!(error.starts_with(why), "{error}");
    }
    assert!("inner-2:7198".parse::<PeerAddresses>().is_err());
}

#[test]
fn an_unknown_setting_is_an_error_with_its_line() {
    let error = in_file("# ports\nbase-port = 7100\nbase-prot = 7200\n").unwrap_err();
    assert_eq!(error, "DIR/kvorum.toml:3: unknown setting `base-prot`; did you mean `base-port`?");
}

#[test]
fn a_value_of_the_wrong_kind_names_line_and_setting() {
    let error = in_file("\nread-mode = \"leas\"\n").unwrap_err();
    assert_eq!(error, "DIR/kvorum.toml:2: read-mode: expected `auto` or `lease` or `quorum`");
    let error = in_file("base-port = 70000\n").unwrap_err();
    assert!(error.starts_with("DIR/kvorum.toml:1: base-port: 70000 is out of range"), "{error}");
    let error = in_file("bind = \"localhos\"\n").unwrap_err();
    assert!(error.starts_with("DIR/kvorum.toml:1: bind: "), "{error}");
}

#[test]
fn text_that_is_no_toml_names_the_line() {
    let error = in_file("base-port = 7100\nbind 127.0.0.1\n").unwrap_err();
    assert!(error.starts_with("DIR/kvorum.toml:2: "), "{error}");
}

#[test]
fn a_bad_environment_variable_is_named() {
    let env = |name: &str| (name == "KVORUM_READ_MODE").then(|| "fast".to_owned());
    let error = Config::load(None, &env, Source::default(), EMPTY).unwrap_err();
    assert_eq!(error.to_string(), "KVORUM_READ_MODE=\"fast\": expected `auto` or `lease` or `quorum`");
    let env = |name: &str| (name == "KVORUM_BASE_PORT").then(|| "x".to_owned());
    let error = Config::load(None, &env, Source::default(), EMPTY).unwrap_err();
    assert_eq!(error.to_string(), "KVORUM_BASE_PORT=\"x\": expected an integer without periods or commas");
}

#[test]
fn a_removed_variable_is_an_error() {
    let env = |name: &str| (name == "KVORUM_RAFT_THREADS").then(|| "2".to_owned());
    let error = Config::load(None, &env, Source::default(), EMPTY).unwrap_err().to_string();
    assert!(error.contains("KVORUM_RAFT_THREADS") && error.contains("remove it"), "{error}");
}

#[test]
fn values_that_cannot_work_are_refused_by_name() {
    for (text, start) in [
        ("announce-host = \"\"", "announce-host: "),
        ("announce-host = \"a b\"", "announce-host: "),
        ("announce-host = \"0.0.0.0\"", "announce-host: 0.0.0.0 is a wildcard address"),
        ("announce-host = \"::\"", "announce-host: :: is a wildcard address"),
        ("base-port = 0", "base-port: 0 is out of range: expected 1 to 65436"),
        ("base-port = 65437", "base-port: 65437 is out of range"),
        ("sentinel-port = 7100", "sentinel-port: 7100 conflicts with a client, peer or HTTP port"),
        ("sentinel-port = 7199", "sentinel-port: 7199 conflicts with"),
        ("sentinel-port = 0\nsentinel-announce-port = 1", "sentinel-announce-port: sentinel-port is 0"),
        (
            "sentinel-master-name = \"shard-0\"",
            "sentinel-master-name: invalid name \"shard-0\": expected up to 64",
        ),
        ("sentinel-master-name = \"a b\"", "sentinel-master-name: invalid name \"a b\": expected up to 64"),
        ("heartbeat-ms = 9", "heartbeat-ms: 9 is out of range: expected 10 to 10000"),
        ("election-timeout-min-ms = 149", "election-timeout-min-ms: 149 is below 150"),
        ("election-timeout-max-ms = 150", "election-timeout-max-ms: 150 must be greater than"),
        ("write-timeout-ms = 99", "write-timeout-ms: 99 is out of range"),
        ("failover-hold-ms = 600001", "failover-hold-ms: 600001 is out of range: expected 0 to 600000"),
        ("stale-read-limit-ms = 499", "stale-read-limit-ms: 499 is below election-timeout-max-ms (500)"),
        ("server-replace-after = 4", "server-replace-after: 4 is out of range: expected 0, or 5 to 31536000"),
        ("maxclients = 0", "maxclients: 0 is out of range: expected 1 to 4294967295"),
        ("seeds = 'a:x'", "seeds: invalid seed \"a:x\""),
        ("seeds = 'a,a:7198'", "seeds: duplicate address a:7198"),
        ("bootstrap = 'cluster'", "bootstrap: requires seeds"),
        ("standalone = true\nseeds = 'a'", "standalone: cannot be combined with seeds"),
        (
            "bootstrap = 'standalone'\nseeds = 'a'\nbootstrap-shards = 2",
            "bootstrap-shards: standalone mode has",
        ),
        (
            "bootstrap = 'cluster'\nseeds = 'a'\nbootstrap-replicas = 2",
            "bootstrap-replicas: 2 replicas require as many seeds",
        ),
        (
            "bootstrap = 'cluster'\nseeds = 'a,b'\nbootstrap-durability = 'none'",
            "bootstrap-durability: none requires",
        ),
        ("threads = 2000", "threads: 2000 is out of range: expected 0 to 1024"),
        ("log-level = \"\"", "DIR/kvorum.toml:1: log-level: expected one of error, warn"),
        ("log-level = \"kvorum=loud\"", "DIR/kvorum.toml:1: log-level: \"kvorum=loud\": "),
    ] {
        let error = in_file(text).unwrap_err();
        assert!(error.starts_with(start), "{text}: {error}");
    }
}

/// Loads these files, of which the first is the configuration, with variables and a command line. `DIR` stands for their folder.
fn load(files: &[(&str, &str)], variables: &[(&str, &str)], flags: &str) -> Result<Config, String> {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let command = Source::augment_args(clap::Command::new("server").no_binary_name(true));
    let matches =
        command.try_get_matches_from(Source::normalize(flags.split_whitespace().map(Into::into)).unwrap());
    let flags =
        matches.and_then(|matches| Source::from_arg_matches(&matches)).map_err(|error| error.to_string())?;
    let env =
        |name: &str| variables.iter().find(|(other, _)| *other == name).map(|(_, value)| (*value).to_owned());
    let file = files.first().map(|(name, _)| dir.path().join(name));
    let anonymous = |text: &str| text.replace(&dir.path().display().to_string(), "DIR");
    let config =
        Config::read(file.as_deref(), &env, flags, EMPTY).map_err(|error| anonymous(&error.to_string()))?;
    Ok(Config { dir: anonymous(&config.dir.display().to_string()).into(), ..config })
}

fn in_redis_conf(text: &str, flags: &str) -> Result<Config, String> {
    load(&[("redis.conf", text)], &[], flags)
}

#[test]
fn a_spelling_means_the_same_in_each_source() {
    for (name, exact, spellings) in [
        ("leader-balance", "false", &["no", "OFF", "0", "False"][..]),
        ("leader-balance", "auto", &["AUTO"]),
        ("maxclients", "1000", &["1_000", "1k", "1e+03", "1000.0"]),
        ("maxmemory", "1610612736", &["1.5gb", "1.5GiB", "1536Mi", "1536MB"]),
        ("server-memory", "2000000000", &["2G", "2e9"]),
        ("timeout", "120", &["2min", "2m", "120s", "120000ms"]),
        ("write-timeout-ms", "1100", &["1.1s", "1100ms"]),
        ("slowlog-log-slower-than", "-1", &["-1.0"]),
        ("slowlog-log-slower-than", "5000", &["5ms"]),
        ("bind", "127.0.0.1", &["localhost"]),
        ("bind", "::1", &["[::1]"]),
        ("bind", "0.0.0.0", &["*"]),
        ("trusted-addresses", "10.0.0.0/8 127.0.0.1 ::1", &["10.0.0.0/8,localhost"]),
        ("maxmemory-policy", "allkeys-lru", &["ALLKEYS_LRU"]),
        ("database-maxmemory", "1=2147483648,2=1536", &["2=1.5KiB,1=2GiB", "1=2gb,2=1536,3=0"]),
        ("tls", "off", &["no", "false"]),
        ("enable-debug-command", "yes", &["true"]),
    ] {
        let wanted = load(&[], &[], &format!("--dir d --{name} {exact}")).unwrap();
        let (key, variable) =
            (name.replace('-', "_"), format!("KVORUM_{}", name.replace('-', "_").to_uppercase()));
        for text in spellings {
            let all = [
                load(&[], &[], &format!("--dir d --{key} {text}")),
                load(&[], &[(&variable, &format!("\"{text}\"\r"))], "--dir d"),
                load(&[("k.toml", &format!("{key} = '{text}'"))], &[], "--dir d"),
                load(
                    &[("k.conf", &format!("{} {text}", name.to_uppercase()))],
                    &[],
                    "--dir d --base-port 7100 --standalone no",
                ),
            ];
            all.into_iter().for_each(|config| assert_eq!(config.as_ref(), Ok(&wanted), "{name} {text}"));
        }
    }
}

#[test]
fn toml_has_arrays_and_bare_values() {
    let text = "\u{feff}seeds = ['a', 'b:1', '::1']\r\ntrusted-addresses = ['10.0.0.0/8']\r\nrequirepass = 1_0\r\nunixsocketperm = 770\r\n\
                latency-tracking-info-percentiles = [50, 99.9]\r\ntls = true\r\n";
    let config = in_file(text).unwrap();
    assert_eq!(config.seeds(), ["a:7198", "b:1", "[::1]:7198"]);
    assert_eq!(config.trusted_addresses.to_string(), "10.0.0.0/8");
    assert_eq!((config.requirepass.reveal(), config.unix_socket_mode()), (&b"1_0"[..], Some(0o770)));
    assert_eq!(
        (config.latency_tracking_info_percentiles.0, config.tls),
        (vec![50.0, 99.9], TlsMode::Required)
    );
    assert_eq!(load(&[("redis.conf", "# TOML\nbase-port=9000")], &[], "").unwrap().dir, Path::new("DIR"));
}

#[test]
fn each_refusal_names_its_cause() {
    let large = "#".repeat((1 << 20) + 1);
    for (name, text, cause) in [
        ("k.toml", "bind = 0.0.0.0", ":1: bind: this value needs quotes"),
        ("k.toml", "requirepass = hunter2", ":1: requirepass: this value needs quotes"),
        ("k.toml", "requirepass = false", "expected a quoted string"),
        ("k.toml", "bind 127.0.0.1", "redis.conf must not end with .toml"),
        ("k.toml", "```toml\ntimeout = 1", "k.toml:1: "),
        ("k.toml", "timeout\u{a0}= 1", "k.toml:1: invalid TOML"),
        ("k.toml", "zone = “a”", ":1: zone: this value needs quotes"),
        ("k.toml", "t\0i\0", "k.toml: the file is not valid text"),
        ("k.toml", "client-threads = 2", "remove it"),
        ("c", "raft-threads 2", "remove it"),
        ("k.toml", &large, "exceeds 1048576 bytes"),
        ("k.toml", "[server]\ntimeout = 1", "unexpected section"),
        ("k.toml", "[peer-addresses]\ndir = 'x'", "move it above the table header"),
        ("k.toml", "base-port = 1\nbase_port = 2", ":2: base-port: duplicate setting"),
        ("k.toml", "port = 6379", "set `base-port` or `endpoint-port`"),
        ("k.toml", "durability = 'none'", "`bootstrap`"),
        ("k.toml", "maxclients = 1.000", "without periods or commas"),
        ("k.toml", "maxclients = [1]", "not a list"),
        ("k.toml", "maxmemory = '1,5gb'", "such as"),
        ("k.toml", "timeout = '500ms'", "a multiple of 1s"),
        ("k.toml", "bind = '0.0.0.0:7100'", "without a port"),
        ("c", "replicaof a 1", "c:1: replicaof: Kvorum does not replicate from Redis"),
        ("c", "rename-command FLUSHALL hunter2", "would stay available"),
        ("k.toml", "user = 'ann on >hunter2'", "`aclfile`"),
        ("c", "tls-auth-clients-user CN", "must send AUTH"),
        ("c", "ts-compaction-policy max:1M", "Invalid compaction policy: max:1M"),
        ("c", "loadmodule redistimeseries.so RETENTION_POLICY 5", "cannot load modules"),
        ("c", "sentinel monitor m a 1 2", "sentinel.conf"),
        ("c", "loadmodule x.so", "cannot load modules"),
        ("c", "tls-replication yes", "`cluster-secret-file`"),
        ("c", "min-replicas-to-write 1", "majority"),
        ("c", "cluster-secret-fiel x", "did you mean `cluster-secret-file`"),
        ("c", "requirepass hunter2 # mine", "put comments on their own line"),
        ("c", "requirepass \"hunter2", "unclosed quote"),
        ("c", "port 1\nrequirepass = hunter2", "c:2: this line is TOML"),
        ("c", "port 0", "TCP cannot be disabled"),
        ("c", "tls-port 6380", "add `port 0`"),
        ("c", "port 1\nbase-port 2\ncluster-enabled yes", "remove one of them"),
        ("redis.conf", "# Mine\rrequirepass hunter2\r", "CR line endings"),
        ("c", "include c", "does a file include itself?"),
        ("c", "include absent", "c:1: include: DIR/absent: No such file"),
    ] {
        let error = load(&[(name, text)], &[], "").unwrap_err();
        assert!(error.contains(cause) && !error.contains("hunter2"), "{cause}: {error}");
    }
    for (flags, cause) in [
        ("--standalone maybe", "expected yes or no"),
        ("--user ann on", "`aclfile`"),
        ("--timeout", "a value is required"),
        ("--slaveof a 1", "--slaveof: Kvorum"),
    ] {
        let error = load(&[], &[], flags).unwrap_err();
        assert!(error.contains(cause), "{flags}: {error}");
    }
}

#[test]
fn a_redis_conf_makes_a_server_that_stands_alone() {
    let text = "bind 127.0.0.1 10.0.0.5 -::1\nappendonly no\nsave 1 2\nsave 3 4\nhash-max-ziplist-entries 7\nreplicaof no one\n\
                client-output-buffer-limit normal 1mb 2 3\nclient-output-buffer-limit pubsub 4 5 6\nrequirepass \"a\\xff #\"\n";
    let config = in_redis_conf(text, "--appendonly yes --protected-mode").unwrap();
    assert!(config.standalone && config.protected_mode);
    assert_eq!(
        (config.base_port, config.bind.to_string(), config.dir.to_str()),
        (6379, "10.0.0.5".to_owned(), Some(STANDALONE_DIR))
    );
    assert_eq!(
        [config.peer(), config.http().unwrap()].map(|port| port.to_string()),
        ["127.0.0.1:6477", "127.0.0.1:6478"]
    );
    assert_eq!(
        config.client_output_buffer_limit.to_string(),
        "normal 1048576 2 3 slave 268435456 67108864 60 pubsub 4 5 6"
    );
    assert_eq!(Vec::from_iter(config.cluster.flags()), ["--hash-max-listpack-entries=7"]);
    assert_eq!(config.requirepass.reveal(), b"a\xff #");
    let warnings = config.warnings.join("\n");
    assert!(
        warnings.contains("only 10.0.0.5 is used")
            && warnings.contains("ignored: appendonly, save, replicaof"),
        "{warnings}"
    );
}

#[test]
fn port_is_the_base_port_unless_that_is_set() {
    let ports = |text, flags| {
        in_redis_conf(text, flags).map(|config| (config.base_port, config.endpoint_port, config.standalone))
    };
    assert_eq!(ports("", ""), Ok((6379, 0, true)));
    assert_eq!(ports("port 1", "--port 7000"), Ok((7000, 0, true)));
    assert_eq!(ports("port 6379", "--base-port 7100 --seeds a b"), Ok((7100, 6379, false)));
    assert_eq!(ports("port 7000\ncluster-enabled yes", ""), Ok((7000, 0, false)));
    let tls = in_redis_conf("port 0\ntls-port 6380", "").unwrap();
    assert_eq!((tls.base_port, tls.tls), (6380, TlsMode::Required));
    let alone = load(&[], &[("KVORUM_STANDALONE", "yes")], "").unwrap();
    assert_eq!((alone.base_port, alone.endpoint_port, alone.endpoint_port_optional), (7100, 6379, true));
}

#[test]
fn a_flag_takes_its_words_and_leaves_the_file() {
    for (flags, wanted) in [
        ("--seeds a b k.toml", "--seeds=a b|k.toml"),
        ("--save 1 2 redis.conf", "--of-redis=save=1 2|redis.conf"),
        ("--standalone k.toml --timeout 1 file", "--standalone=yes|k.toml|--timeout=1|file"),
        ("--config c --zone=a file -h", "--config|c|--zone=a|file|-h"),
    ] {
        assert_eq!(Source::normalize(flags.split(' ').map(Into::into)).unwrap().join("|".as_ref()), wanted);
    }
}

#[test]
fn one_argument_with_a_flag_and_its_value_is_read_like_a_line() {
    let normalized = |flags: &str| Source::normalize(flags.split('|').map(Into::into));
    for (flags, wanted) in [
        ("--requirepass a=b|--timeout\t30 |k.toml", "--requirepass=a=b|--timeout=30|k.toml"),
        (
            "--requirepass \"open sesame\"|--save 60 1|--save ''",
            "--requirepass=open sesame|--of-redis=save=60 1|--of-redis=save=",
        ),
        ("--requirepass=open sesame", "--requirepass=open sesame"),
        ("--requirepass|--sesame|--port|1", "--requirepass=--sesame|--of-redis=port=1"),
        ("--requirepass|--standalone", "--requirepass|--standalone=yes"),
    ] {
        assert_eq!(normalized(flags).unwrap().join("|".as_ref()), wanted);
    }
    for flags in ["--requirepass sesame --port 1", "--requirepass 'sesame", "--requirepass|open|sesame"] {
        let error = normalized(flags).unwrap_err().to_string();
        assert!(error.starts_with("--requirepass: ") && !error.contains("sesame"), "{error}");
    }
}

#[test]
fn a_misplaced_password_is_neither_ignored_nor_quoted() {
    for (flags, reason) in [
        ("--appendonly yes --requirepass sesame", "--appendonly: expected one value"),
        ("--save|60 1 --requirepass=sesame", "--save: expected one value"),
        ("--appendonly|yes|requirepass|sesame", "--appendonly: expected one value"),
        ("--bind 0.0.0.0 --requirepass sesame", "--bind: expected one value"),
        ("--hz 10 --maxmemory 1gb", "--hz: expected one value"),
        (" --requirepass sesame", "must begin with `--requirepass`"),
        ("requirepass|sesame", "must begin with `--requirepass`"),
    ] {
        let error = Source::normalize(flags.split('|').map(Into::into)).unwrap_err().to_string();
        assert!(error.contains(reason) && !error.contains("sesame"), "{flags}: {error}");
    }
}

#[test]
fn each_buffer_limit_flag_changes_only_its_own_class() {
    let flags = "--client-output-buffer-limit pubsub 4 5 6 --client-output-buffer-limit normal 7 8 9";
    let config = in_redis_conf("client-output-buffer-limit replica 1 2 3", flags).unwrap();
    assert_eq!(config.client_output_buffer_limit.to_string(), "normal 7 8 9 slave 1 2 3 pubsub 4 5 6");
}

#[test]
fn included_files_count_at_their_place() {
    let files = [
        ("redis.conf", "timeout 1\nmaxclients 1\ninclude d/*.conf\nthreads 1"),
        ("d/b.conf", "timeout 3\ninclude c"),
        ("d/a.conf", "timeout 2\nthreads 2"),
        ("d/c", "maxclients 4"),
    ];
    let config = load(&files, &[], "").unwrap();
    assert_eq!((config.timeout, config.maxclients, config.threads), (3, 4, 1));
}

#[test]
fn empty_variables_and_those_of_kubernetes_are_no_settings() {
    let file = [("k.toml", "maxclients = 7\nhttp-port = 9000\npeer-host = 'inner'")];
    let variables =
        [("KVORUM_MAXCLIENTS", ""), ("KVORUM_HTTP_PORT", "tcp://10.0.0.1:80"), ("KVORUM_PEER_HOST", "")];
    let config = load(&file, &variables, "").unwrap();
    assert_eq!((config.maxclients, config.http_port.0, config.peer_host.as_str()), (7, Some(9000), ""));
    for name in [
        "KVORUM_SERVICE_HOST",
        "KVORUM_A_SERVICE_PORT_HTTP",
        "KVORUM_PORT_6379_TCP_ADDR",
        "KVORUM_PORT",
        "KVORUM_CONFIG",
    ] {
        assert_eq!(unknown_variable(name, "tcp://10.0.0.1:80"), None, "{name}");
    }
    assert!(unknown_variable("KVORUM_PORT", "6379").is_some());
    assert!(
        unknown_variable("KVORUM_MAX_CLIENTS", "5").unwrap().ends_with("did you mean KVORUM_MAXCLIENTS?")
    );
}

#[test]
fn a_tilde_is_the_home_folder_unless_a_folder_of_that_name_has_data() {
    let (file, home) = (("k.toml", "dir = '~/data'\naclfile = '~/users'"), [("HOME", "/home/ann")]);
    let config = load(&[file], &home, "").unwrap();
    assert_eq!(
        (config.dir.to_str(), config.aclfile.as_str(), config.warnings.len()),
        (Some("/home/ann/data"), "/home/ann/users", 0)
    );
    let config = load(&[file, ("~/data/identity.json", "")], &home, "").unwrap();
    assert_eq!(config.dir, Path::new("DIR/~/data"));
    assert!(config.warnings[0].ends_with("move the data to /home/ann/data"), "{:?}", config.warnings);
}

#[test]
fn leader_port_is_an_alias_of_endpoint_port_in_every_source() {
    let variables = [("KVORUM_LEADER_PORT", "6000"), ("KVORUM_LEADER_PORT_OPTIONAL", "yes")];
    for config in [
        in_file("leader-port = 6000\nleader_port_optional = true"),
        in_redis_conf("leader-port 6000\nleader-port-optional yes", ""),
        load(&[], &variables, "--standalone"),
        load(&[], &[("KVORUM_ENDPOINT_PORT", "1")], "--leader-port 6000 --leader-port-optional"),
    ] {
        assert_eq!(
            config.map(|config| (config.endpoint_port, config.endpoint_port_optional)),
            Ok((6000, true))
        );
    }
    assert_eq!(unknown_variable("KVORUM_LEADER_PORT", "6000"), None);
    let both = [("KVORUM_ENDPOINT_PORT", "6001"), ("KVORUM_LEADER_PORT", "6000")];
    assert_eq!(load(&[], &both, "").unwrap().endpoint_port, 6001);
    assert!(in_file("leader-port = 1\nendpoint-port = 2").unwrap_err().contains("duplicate setting"));
}

#[test]
fn endpoint_announce_needs_a_reachable_host_and_a_port() {
    let announce = |value: &str| in_file(&format!("endpoint-announce = '{value}'"));
    assert_eq!(announce("[::1]:6379").unwrap().endpoint_announce.to_string(), "[::1]:6379");
    for (value, cause) in [(":6379", "host:port"), ("lb", "host:port"), ("0.0.0.0:6379", "wildcard")] {
        assert!(announce(value).unwrap_err().contains(cause), "{value}");
    }
}

#[test]
fn availability_zone_is_the_default_for_zone() {
    for (text, zone) in [
        ("availability-zone a\navailability-zone b", "b"),
        ("zone rack\navailability-zone a", "rack"),
        ("availability-zone \"not a zone\"", ""),
    ] {
        assert_eq!(in_redis_conf(text, "").unwrap().zone, zone, "{text}");
    }
}

#[test]
fn stale_reads_are_served_only_where_they_were_chosen() {
    use crate::values::FollowerReads::{Fresh, Linearizable};
    for (text, mode) in [
        ("", Linearizable),
        ("replica-serve-stale-data yes", Fresh),
        ("slave-serve-stale-data yes\nreplica-serve-stale-data no", Linearizable),
        ("follower-reads linearizable\nreplica-serve-stale-data yes", Linearizable),
    ] {
        assert_eq!(in_redis_conf(text, "").unwrap().follower_reads, mode, "{text}");
    }
}

#[test]
fn databases_that_clients_could_not_select_are_rejected() {
    assert!(in_redis_conf("databases 17", "").unwrap_err().contains("kvorum import --db"));
    in_redis_conf("databases 16", "").unwrap();
}

#[test]
fn a_first_start_beside_the_data_of_redis_fails() {
    for (line, name) in [("", "dump.rdb"), ("", "appendonlydir"), ("dbfilename shop.rdb", "shop.rdb")] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(name), "").unwrap();
        let file = dir.path().join("redis.conf");
        std::fs::write(&file, format!("dir {}\n{line}", dir.path().display())).unwrap();
        let load = || Config::load(Some(&file), &no_env, Source::default(), EMPTY);
        let error = load().unwrap_err().to_string();
        assert!(error.contains("kvorum import --from") && error.contains(name), "{error}");
        std::fs::write(dir.path().join(paths::IDENTITY), "").unwrap();
        load().unwrap();
    }
}

#[test]
fn protected_mode_is_off_only_in_the_image_or_behind_client_certificates() {
    let certificates = "tls = 'required'\ntls-ca-cert-file = 'ca.crt'";
    for (text, launcher, publish, outcome) in [
        ("", "", "", Some(true)),
        (certificates, "", "", Some(false)),
        ("", "image", "", Some(false)),
        ("protected-mode = true", "image", "", Some(true)),
        ("", "compose", "127.0.0.1", Some(false)),
        ("", "compose", "0.0.0.0", None),
        ("requirepass = 'x'", "compose", "0.0.0.0", Some(true)),
    ] {
        let file = tempfile::NamedTempFile::with_suffix(".toml").unwrap();
        std::fs::write(&file, text).unwrap();
        let env = |name: &str| match name {
            "KVORUM_LAUNCHER" => Some(launcher.to_owned()),
            "KVORUM_PUBLISH" => Some(publish.to_owned()),
            _ => None,
        };
        let config = Config::load(Some(file.path()), &env, Source::default(), EMPTY);
        assert_eq!(config.ok().map(|config| config.protected_mode), outcome, "{text} {launcher} {publish}");
    }
}

#[test]
fn the_peer_port_of_a_local_cluster_without_a_secret_stays_on_loopback() {
    for (text, bind) in [
        ("", "127.0.0.1"),
        ("cluster-secret-file = 'secret'", "0.0.0.0"),
        ("announce-host = 'db1'", "0.0.0.0"),
    ] {
        let config = in_file(&format!("bind = '0.0.0.0'\n{text}")).unwrap();
        assert_eq!(config.peer().ip().to_string(), bind, "{text}");
    }
}

#[test]
fn the_chart_knows_every_setting() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/helm/kvorum/settings.txt");
    let names = std::collections::BTreeSet::from_iter(
        crate::sources::Setting::all_names().map(|(name, _)| name + "\n"),
    );
    let wanted = String::from_iter(names);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &wanted).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), wanted, "run this test with UPDATE_DOCS=1");
}

#[test]
fn a_failover_hold_that_equals_the_default_is_still_explicit() {
    let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
    let settings = crate::Settings::new(Config::default(), None);
    let rewritten = || {
        settings.rewrite(file.path(), crate::RewriteScope::Changed, false, &[]).unwrap();
        in_file(&std::fs::read_to_string(file.path()).unwrap()).unwrap().failover_hold_ms
    };
    assert!(!rewritten().is_explicit());
    let row = ROWS.iter().find(|row| row.field == "failover_hold_ms").unwrap();
    row.change(b"5000", &settings).unwrap().unwrap()(&settings);
    assert_eq!(rewritten(), 5000.into());
}
