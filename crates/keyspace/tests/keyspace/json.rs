//! What the golden scripts cannot show of the `JSON.` commands: work estimates and memory budgets.

use crate::support::Bare;
use kvorum_keyspace::{Budget, command::work::SHORT, lookup};

/// Holds a document of about 1 MB under `d`.
fn with_large_document() -> Bare {
    let mut bare = Bare::new();
    bare.line(&format!("JSON.SET d $ [1,[{}0]]", "0,".repeat(999)));
    bare.line(&format!("JSON.SET d $[1][*] [{}0]", "0,".repeat(999)));
    bare
}

#[test]
fn only_commands_that_visit_much_are_long() {
    let mut bare = with_large_document();
    bare.line("JSON.SET small $ [1]");
    let is_long = |line: &str| {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        lookup(args[0]).unwrap().estimate(&args, || bare.keyspace.reader(0, 0, 0)) > SHORT
    };
    for line in [
        "JSON.SET d $[0] 2",
        "JSON.GET d $[1][5]",
        "JSON.ARRPOP d $[1]",
        "JSON.ARRLEN d",
        "JSON.GET small $[?(@>1)]",
    ] {
        assert!(!is_long(line), "{line}");
    }
    for line in [
        "JSON.GET d",
        "JSON.MGET small d $[1]",
        "JSON.MSET small $ 1 d $..a 1",
        "JSON.TYPE small $[?(@=~'a')]",
    ] {
        assert!(is_long(line), "{line}");
    }
}

#[test]
fn amplified_writes_and_replies_need_free_memory() {
    let mut bare = with_large_document();
    let used = bare.keyspace.used_memory();
    bare.keyspace.set_budget(Budget { room: used, ceiling: used, ..Budget::NONE });
    let repeated = format!("$[{}1]", "1,".repeat(99));
    for line in [
        "JSON.ARRAPPEND d $[1][*] [0.5,0.5,0.5]",
        "JSON.MSET new $ 1 d $[1][*][0] [0.5,0.5,0.5]",
        &format!("JSON.GET d {repeated}"),
        &format!("JSON.RESP d {repeated}"),
    ] {
        assert!(bare.line(line).starts_with("(error) OOM"), "{line}");
        assert_eq!(bare.keyspace.used_memory(), used);
    }
    assert_eq!(bare.line("JSON.SET d $[0] [0.5,0.5,0.5]"), "OK");
}

#[test]
fn a_search_is_charged_for_the_work_that_it_does() {
    let mut bare = Bare::new();
    let product = format!(r#"{{"text":"{}"}},"#, "a-sturdy-steel-frame-with-two-shelves-".repeat(8));
    bare.line(&format!(
        r#"JSON.SET d $ [{}{{"text":"stainless-steel-kettle","id":7}}]"#,
        product.repeat(10_000)
    ));
    for pattern in ["stainless-steel-kettle", "(?i)stainless.steel.(kettle|pot)"] {
        assert_eq!(bare.line(&format!("JSON.GET d $[?(@.text=~'{pattern}')].id")), "\"[7]\"");
    }
}

#[test]
fn the_work_limit_grows_with_the_document() {
    let node =
        r#"{"type":"leaf","name":"a-node-of-a-syntax-tree","range":[1,2],"loc":{"line":1,"column":2}}"#;
    let tree = (0..6).fold(node.to_owned(), |child, _| {
        format!(r#"{{"type":"block","body":[{}]}}"#, [child.as_str(); 8].join(","))
    });
    let mut bare = Bare::new();
    assert_eq!(bare.line(&format!("JSON.SET d $ {tree}")), "OK");
    assert_eq!(bare.line("JSON.DEL d $..type"), "(integer) 299593");
}
