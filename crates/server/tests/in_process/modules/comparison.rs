//! Compares a reply with the recorded one.
//!
//! A line's `mask` names ignored fields, and its `compare` lists relaxations:
//!
//! | Relaxation | Accepts |
//! |---|---|
//! | `unordered` | the outermost elements in any order |
//! | `contains` | additional elements |
//! | `members` | the outermost members of a JSON text in any order |
//! | `rules` | the compaction rules in any order, because Redis reverses them when it loads a file |
//! | `float` | numbers that agree in ten digits |
//! | `type` | any reply of the same type |
//! | `error` | any error of a known command |

use kvorum_testkit::client::reply::Reply;
use serde_json::Value;
use std::collections::BTreeMap;

pub(super) fn is_same(line: &Value, recorded: Reply, reply: Reply) -> bool {
    match (comparable(line, recorded), comparable(line, reply)) {
        (Reply::Array(recorded), Reply::Array(items)) if lists(line, "compare", "contains") => {
            recorded.iter().all(|item| items.contains(item))
        }
        (recorded, reply) => recorded == reply,
    }
}

fn lists(line: &Value, field: &str, word: &str) -> bool {
    line[field].as_array().is_some_and(|words| words.iter().any(|it| it == word))
}

fn comparable(line: &Value, mut reply: Reply) -> Reply {
    normalize(line, &mut reply);
    let is_unordered = lists(line, "compare", "unordered");
    match &mut reply {
        Reply::Int(number) if lists(line, "compare", "type") => *number = 0,
        Reply::Array(items) if lists(line, "compare", "type") => items.clear(),
        Reply::Error(text)
            if lists(line, "compare", "error") && !text.starts_with(b"ERR unknown command") =>
        {
            text.clear()
        }
        Reply::Bulk(text) if lists(line, "compare", "members") => {
            if let Ok(members) = serde_json::from_slice::<BTreeMap<String, Value>>(text) {
                *text = format!("{} bytes: {members:?}", text.len()).into_bytes();
            }
        }
        Reply::Array(items) | Reply::Set(items) if is_unordered => items.sort(),
        Reply::Map(pairs) if is_unordered => pairs.sort(),
        _ => {}
    }
    reply
}

/// Blanks the masked fields, rounds where the line allows it, and gives time series samples one notation.
fn normalize(line: &Value, reply: &mut Reply) {
    let is_rounded = lists(line, "compare", "float");
    let is_series = line["argv"][0].as_str().unwrap().to_ascii_uppercase().starts_with("TS.");
    let items: Vec<&mut Reply> = match reply {
        Reply::Array(items) | Reply::Set(items) => items.iter_mut().collect(),
        Reply::Map(pairs) => pairs.iter_mut().flat_map(|(name, value)| [name, value]).collect(),
        Reply::Bulk(text) if is_rounded => {
            if let Ok(value) = String::from_utf8_lossy(text).parse::<f64>() {
                *text = format!("{value:.9e}").into_bytes();
            }
            return;
        }
        Reply::Simple(text) | Reply::Double(text) if is_rounded || is_series => {
            if let Ok(value) = text.parse::<f64>() {
                let digits = if is_rounded { 9 } else { 17 };
                *text = format!("{value:.digits$e}");
            }
            return;
        }
        _ => return,
    };
    let mut name = String::new();
    for item in items {
        if lists(line, "mask", &name) {
            *item = Reply::Null;
        }
        normalize(line, item);
        match item {
            Reply::Array(rules) if name == "rules" && lists(line, "compare", "rules") => rules.sort(),
            Reply::Map(rules) if name == "rules" && lists(line, "compare", "rules") => rules.sort(),
            _ => {}
        }
        name = item.text().unwrap_or_default();
    }
}
