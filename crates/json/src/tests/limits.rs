//! Operations beyond a limit or their budget fail, and change nothing.

use super::properties::{check_document, reloaded};
use super::{list, nested, parse, path, set, text};
use kvorum_json::{Budget, Condition, Document, Error, Output, Path, Style};
use kvorum_value::{ModuleType, sharing::unshared_bytes};

fn with_work(work: usize) -> Budget {
    let mut budget = Budget::default();
    budget.work = work;
    budget
}

#[test]
fn repeated_writes_cannot_exceed_the_nesting_limit() {
    let budget = &mut Budget::default();
    let mut document = parse("[]");
    let mut at = "$".to_owned();
    for _ in 1..127 {
        document.insert(&path(&at), None, &[parse("[]")], budget).unwrap();
        at += "[0]";
    }
    assert_eq!(document.insert(&path("$..*"), None, &[parse("[]")], budget), Err(Error::TooDeep));
    assert_eq!(set(&mut document, &at, &parse("[[]]")), Ok(false));
    assert_eq!(document.merge(&path(&at), &parse(r#"{"a":{}}"#), budget), Ok(false));
    assert_eq!(text(&document), nested(127, ""));

    assert_eq!(set(&mut document, &at, &parse("{}")), Ok(true));
    at += ".a";
    assert_eq!(set(&mut document, &at, &parse("{}")), Ok(false));
    assert_eq!(set(&mut document, &at, &parse(&format!("\"{:600}\"", ""))), Ok(true));
    assert_eq!(set(&mut document, &at, &parse(&format!("\"{:700}\"", ""))), Ok(true));
    assert!(check_document(&document.to_text()));
}

#[test]
fn a_value_times_its_matches_is_rejected_before_anything_is_copied() {
    let budget = &mut Budget::default();
    let original = format!("[{}]", list([r#"[""]"#; 1000]));
    let mut document = parse(&original);
    let value = parse(&format!("\"{}\"", "x".repeat(70_000)));
    let start = unshared_bytes();
    assert_eq!(set(&mut document, "$[*]", &value), Err(Error::DocumentTooLarge));
    assert_eq!(document.append_string(&path("$..*"), &[b'x'; 70_000], budget), Err(Error::DocumentTooLarge));
    let patch = parse(&format!("{{\"a\":{}}}", text(&value)));
    assert_eq!(document.insert(&path("$[*]"), None, &[value], budget), Err(Error::DocumentTooLarge));
    assert_eq!(unshared_bytes(), start);
    assert_eq!(document.merge(&path("$[*]"), &patch, budget), Err(Error::DocumentTooLarge));
    assert_eq!(text(&document), original);
}

#[test]
fn growth_is_limited_to_the_byte() {
    let mut document = parse(&nested(20, "1"));
    let value = parse(&format!("\"{:600}\"", ""));
    let growth = parse(&nested(20, &text(&value))).allocated() - document.allocated();
    let mut set =
        |bytes| document.set(&path("$..[?(@==1)]"), &value, Condition::Always, &mut Budget::new(9999, bytes));
    assert_eq!(set(growth - 1), Err(Error::OutOfMemory));
    assert_eq!(set(growth), Ok(true));
}

#[test]
fn matches_and_drafts_need_memory_and_filters_return_it() {
    let budget = || Budget::new(10_000, 0);
    let mut document = parse(&format!("[{}]", list(0..3000)));
    assert_eq!(document.select(&path("$[*]"), &mut budget()).err(), Some(Error::OutOfMemory));
    assert_eq!(document.select(&path("$[?(@ && @<3)]"), &mut budget()).unwrap().len(), 3);
    assert_eq!(document.clear(&path("$[::300]"), &mut budget()), Err(Error::OutOfMemory));
}

#[test]
fn expensive_paths_reach_the_work_limit() {
    let document = parse(&nested(40, &list(0..300)));
    let unions = format!("${}.none", "[0,0]".repeat(40));
    let filters = format!("${}.none{}", "..[?$".repeat(9), "]".repeat(9));
    for text in [&unions, &filters, "$..*..*..*..*.none", "$..*..[?(@==@)].none", "$..[?(@.*==$..*)].none"] {
        assert_eq!(
            document.select(&path(text), &mut with_work(20_000)).err(),
            Some(Error::TooMuchWork),
            "{text}"
        );
    }
    let array = parse(&format!("[{}]", list(0..300)));
    assert_eq!(array.root().position(document.root(), 0, 0, &mut with_work(200)), Err(Error::TooMuchWork));
}

#[test]
fn work_is_independent_of_history_and_running_out_changes_nothing() {
    let mut grown = parse("{}");
    for number in 0..200 {
        set(&mut grown, &format!("m{number}"), &parse(&format!("[{number}]"))).unwrap();
    }
    let delete =
        |document: &mut Document, budget: &mut Budget| document.delete(&path("$[?(@[0]>150)]"), budget);
    let mut budget = with_work(1_000_000);
    delete(&mut reloaded(&grown), &mut budget).unwrap();
    let work = 1_000_000 - budget.work;
    assert_eq!(delete(&mut grown, &mut with_work(work - 1)), Err(Error::TooMuchWork));
    assert_eq!(delete(&mut grown, &mut with_work(work)), Ok(49));
}

#[test]
fn printing_repeated_matches_counts_as_work() {
    let document = parse(&format!("[{}]", list(100..199)));
    let output = Output::Array(vec![document.root(); 10]);
    assert_eq!(output.print(Style::default(), &mut with_work(999)), Err(Error::TooMuchWork));
    for work in [1000, 1_000_000] {
        let mut budget = with_work(work);
        output.print(Style::default(), &mut budget).unwrap();
        assert_eq!(budget.work, work - 1000);
    }
}

#[test]
fn a_path_compiles_its_regular_expression_once_for_all_documents() {
    let budget = &mut Budget::default();
    let path = path(r#"$[?(@ =~ "(?i)[a-c]")]"#);
    for _ in 0..100 {
        assert_eq!(parse(r#"["B","x"]"#).select(&path, budget).unwrap().len(), 1);
    }
}

#[test]
fn comparing_two_root_queries_is_not_linear() {
    assert!(path("$[?(@.a == $.b)]").is_linear());
    assert!(!path("$[?($.a == $.b)]").is_linear());
}

#[test]
fn paths_are_limited_in_length_and_depth() {
    let error = |text: String| Path::parse(text.as_bytes(), &mut Budget::default()).err();
    assert_eq!(error("a".repeat(65_536)), None);
    assert_eq!(error("a".repeat(65_537)), Some(Error::PathTooLong));
    assert_eq!(error(format!("${}{}", "[?@".repeat(32), "]".repeat(32))), None);
    assert_eq!(error(format!("${}", "[?@".repeat(33))), Some(Error::PathTooDeep));
    assert_eq!(error(format!("$[?{}", "(".repeat(9999))), Some(Error::PathTooDeep));
    let restarts = format!("${}{}", ("[0]".repeat(120) + "[?$").repeat(30), "]".repeat(30));
    let error = parse(&nested(127, "")).select(&path(&restarts), &mut Budget::default()).err();
    assert_eq!(error, Some(Error::EvaluationTooDeep));
}

#[test]
fn replies_are_limited() {
    let document = parse(&nested(127, ""));
    let once = Output::Value(document.root());
    let style = Style { indent: &[b' '; 40_000], ..Style::default() };
    assert_eq!(once.print(style, &mut Budget::default()), Err(Error::ReplyTooLarge));

    let twice = Output::Array(vec![document.root(); 2]);
    assert_eq!(twice.print(Style::default(), &mut Budget::new(511, 0)).unwrap().len(), 511);
    assert_eq!(twice.print(Style::default(), &mut Budget::new(510, 0)), Err(Error::OutOfMemory));

    let budget = &mut Budget::new(254, 0);
    assert!(once.print(Style::default(), budget).is_ok());
    assert_eq!(once.print(Style::default(), budget), Err(Error::OutOfMemory));
    assert_eq!(once.print(Style::default(), &mut Budget::new(253, 0)), Err(Error::OutOfMemory));
}

#[test]
fn an_element_is_popped_only_if_its_text_fits_the_reply() {
    let original = format!(r#"["{}"]"#, r"\u0001".repeat(1000));
    let mut document = parse(&original);
    let scratch = |bytes| Budget::new(bytes, usize::MAX);
    assert_eq!(document.pop(&path("$"), 0, &mut scratch(6001)).err(), Some(Error::OutOfMemory));
    assert_eq!(text(&document), original);
    document.pop(&path("$"), 0, &mut scratch(6002)).unwrap();
    assert_eq!(text(&document), "[]");
}

#[test]
fn appending_to_several_strings_needs_memory_for_their_copies() {
    let original = format!(r#"["{0:50000}","{0:50000}"]"#, "");
    let mut document = parse(&original);
    let scratch = |bytes| Budget::new(bytes, usize::MAX);
    assert_eq!(document.append_string(&path("$[*]"), b"x", &mut scratch(90_000)), Err(Error::OutOfMemory));
    assert_eq!(text(&document), original);
    let lengths = document.append_string(&path("$[*]"), b"x", &mut scratch(120_000)).unwrap();
    assert_eq!(lengths[..], [Some(50_001); 2]);
}
