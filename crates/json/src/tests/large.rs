//! Arrays and objects whose trees have several levels, and the memory of documents.

use super::properties::{chunks, reloaded};
use super::{Random, list, parse, path, set, text};
use kvorum_json::{Budget, Document};
use kvorum_value::{ModuleType, sharing::unshared_bytes};

fn object(numbers: impl IntoIterator<Item = usize>) -> String {
    format!("{{{}}}", list(numbers.into_iter().map(|number| format!("\"m{number}\":{number}"))))
}

#[test]
fn a_long_array_grows_and_shrinks_anywhere() {
    let random = &mut Random::new(1);
    let budget = &mut Budget::default();
    let mut model = Vec::new();
    let mut document = parse("[]");
    for round in 0..400 {
        let start = random.below(model.len() + 1);
        if round < 200 {
            let element = format!("\"{round:0$}\"", [1, 300, 500, 600][random.below(4)]);
            document.insert(&path("$"), start.try_into().ok(), &vec![parse(&element); 5], budget).unwrap();
            model.splice(start..start, vec![element; 5]);
        } else {
            let end = model.len().min(start + random.below(40));
            assert_eq!(document.delete(&path(&format!("$[{start}:{end}]")), budget), Ok(end - start));
            model.drain(start..end);
        }
        if round % 40 == 39 {
            assert_eq!(text(&reloaded(&document)), format!("[{}]", list(&model)));
        }
    }
}

#[test]
fn a_wide_object_finds_its_members_while_they_move() {
    let random = &mut Random::new(2);
    let mut model: Vec<usize> = (0..3000).collect();
    let mut document = parse(&object(0..3000));
    for number in 3000..3500 {
        set(&mut document, &format!("m{number}"), &parse(&number.to_string())).unwrap();
        model.push(number);
    }
    while !model.is_empty() {
        let name = format!("m{}", model.swap_remove(random.below(model.len())));
        assert_eq!(document.delete(&path(&name), &mut Budget::default()), Ok(1));
        if model.len().is_power_of_two() {
            assert_eq!(text(&reloaded(&document)), object(model.clone()));
        }
    }
    assert_eq!(document.allocated(), 0);
}

#[test]
fn a_repeated_name_keeps_its_first_position_and_last_value() {
    for len in [2, 20, 200] {
        let repeated = object((0..len).chain([0; 150])).replacen(":0", ":true", 1);
        assert_eq!(text(&reloaded(&parse(&repeated))), object(0..len));
    }
}

#[test]
fn a_change_copies_little_after_a_clone_and_nothing_otherwise() {
    let mut document = parse(&format!(r#"{{"o":{},"a":[{}]}}"#, object(0..20_000), list(0..20_000)));
    let changes: [fn(&mut Document); 6] = [
        |document| assert!(set(document, "$.o.m777", &parse("[]")).unwrap()),
        |document| assert!(set(document, "$.o.new", &parse("1")).unwrap()),
        |document| assert!(set(document, "$.a[9999]", &parse("1")).unwrap()),
        |document| _ = document.delete(&path("$.o.m5"), &mut Budget::default()).unwrap(),
        |document| _ = document.pop(&path("$.a"), 0, &mut Budget::default()).unwrap(),
        |document| _ = document.insert(&path("$.a"), None, &[parse("1")], &mut Budget::default()).unwrap(),
    ];
    for change in changes {
        let start = unshared_bytes();
        change(&mut document.clone());
        let copied = unshared_bytes() - start;
        assert!((1..10_000).contains(&copied), "{copied}");
        change(&mut document);
        assert_eq!(unshared_bytes() - start, copied);
    }
    let start = unshared_bytes();
    set(&mut document.clone(), "$.a", &parse("1")).unwrap();
    assert!(unshared_bytes() - start > 60_000);
}

#[test]
fn documents_take_little_more_memory_than_their_text() {
    let floats = list((0..768).map(|number| format!("-0.{:05}1", number * 97)));
    let objects =
        list((0..200).map(|id| format!(r#"{{"id":{id},"name":"item {id}","price":{id}.25,"ok":true}}"#)));
    for text in ["{}".into(), object(0..8), format!("[{floats}]"), format!("[{objects}]")] {
        assert!(parse(&text).allocated() <= text.len() * 21 / 20, "{text}");
    }
}

#[test]
fn setting_a_scalar_equals_parsing_the_result_around_every_size_threshold() {
    let long = format!("\"{:600}\"", "");
    let shapes = [
        (r#"{"a":[0,{"b":@}],"c":1}"#.to_owned(), "$.a[1].b"),
        (format!(r#"{{"l":{long},"a":[[@,2],3]}}"#), "$.a[0][-2]"),
        (format!(r#"[{long},{{"p":"{:20}","b":@}}]"#, ""), "$[-1].b"),
    ];
    for (shape, at) in shapes {
        let mut document = parse(&shape.replace('@', "null"));
        for len in (470..520).chain((470..520).rev()).chain([0, 480, 1, 600, 2]) {
            let value = format!("\"{:len$}\"", "");
            assert_eq!(set(&mut document, at, &parse(&value)), Ok(true));
            let expected = parse(&shape.replace('@', &value));
            assert_eq!(chunks(&document), chunks(&expected), "{at} {len}");
            assert_eq!(document.allocated(), expected.allocated(), "{at} {len}");
        }
    }
}
