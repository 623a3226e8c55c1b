//! Keeps the table, the manual and the rest of the code in sync.

use super::*;
use std::path::{Path, PathBuf};

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn documented(row: &Adaptation) -> String {
    let name = |prefix: &&str| if prefix.is_empty() { "none".to_owned() } else { format!("`{prefix}`") };
    let names = match row.scope {
        Scope::All => "any".to_owned(),
        Scope::Named(prefixes) => prefixes.iter().map(name).collect::<Vec<_>>().join(", "),
    };
    let setting = row.setting.map(|name| format!("`{name}`")).unwrap_or_default();
    format!("| {} | {} | {} | {names} | {setting} |\n", row.libraries, row.behaviour, row.reason)
}

#[test]
fn the_documentation_lists_the_adaptations_of_the_table() {
    const BEGIN: &str = "<!-- From the table of adaptations. UPDATE_DOCS=1 cargo test -p kvorum-connection \
                         documentation_lists -->\n\n\
                         | Library | Behaviour | Reason | Library name | Setting |\n|---|---|---|---|---|\n";
    let path = repository().join("docs/reference/libraries.md");
    let text = std::fs::read_to_string(&path).unwrap();
    let (introduction, _) = text.split_once(BEGIN).unwrap();
    let rows: String = ADAPTATIONS.iter().map(documented).collect();
    let wanted = [introduction, BEGIN, &rows].concat();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &wanted).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), wanted, "run this test with UPDATE_DOCS=1");
}

#[test]
fn a_file_that_names_a_library_refers_to_the_table() {
    const LIBRARIES: &str = "BullMQ go-redis ioredis Jedis Lettuce node-redis NRedisStack redis-py redis-rs \
                             Redisson rueidis SE.Redis StackExchange";
    let crates = ["cluster", "connection", "endpoint", "frontend", "keyspace", "node", "proxy", "replica"];
    let mut paths = Vec::from(crates.map(|name| repository().join("crates").join(name).join("src")));
    while let Some(path) = paths.pop() {
        if path.file_stem().is_some_and(|name| name == "tests" || name == "adaptations") {
            continue;
        }
        if path.is_dir() {
            paths.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        if let Some(library) = LIBRARIES.split(' ').find(|library| code.contains(library)) {
            assert!(code.contains("adaptations::"), "{} names {library}, but no row", path.display());
        }
    }
}

#[test]
fn names_match_by_prefix_and_the_empty_one_only_itself() {
    for (name, applies) in [("SE.Redis", true), ("NRedisStack(.NET_v1)", true), ("", true), ("other", false)]
    {
        assert_eq!(CLOSE_ON_PROMOTION.applies_to(name.as_bytes()), applies, "{name}");
    }
}
