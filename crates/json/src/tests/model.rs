//! Random operations on a document and on a plain tree, across snapshots and clones.

use super::properties::reloaded;
use super::{Random, list, parse, path, set, text};
use kvorum_json::{Arithmetic, Budget, Document, Number};

#[derive(Clone, PartialEq)]
enum Model {
    Null,
    Boolean(bool),
    Integer(i64),
    String(String),
    Array(Vec<Model>),
    Object(Vec<(String, Model)>),
}

impl Model {
    /// Many values are near the size at which the representation changes.
    fn random(random: &mut Random, depth: usize) -> Model {
        let len = [0, 2, 4, if depth == 1 { 30 } else { 3 }][random.below(4)];
        match random.below(if depth == 0 { 5 } else { 12 }) {
            0 => Model::Null,
            1 => Model::Boolean(len == 0),
            2 | 3 => Model::Integer((i64::from(random.below(200) as u8) - 100) << random.below(56)),
            4 => Model::String("s".repeat([0, 0, 10, 120, 500][random.below(5)] + random.below(12))),
            5..8 => Model::Array((0..len).map(|_| Model::random(random, depth - 1)).collect()),
            _ => {
                let mut object = Model::Object(Vec::new());
                for _ in 0..len {
                    *object.member(&random_name(random)) = Model::random(random, depth - 1);
                }
                object
            }
        }
    }

    fn text(&self) -> String {
        match self {
            Model::Null => "null".into(),
            Model::Boolean(value) => value.to_string(),
            Model::Integer(value) => value.to_string(),
            Model::String(value) => format!("\"{value}\""),
            Model::Array(elements) => format!("[{}]", list(elements.iter().map(Model::text))),
            Model::Object(members) => {
                format!(
                    "{{{}}}",
                    list(members.iter().map(|(name, value)| format!("\"{name}\":{}", value.text())))
                )
            }
        }
    }

    fn member(&mut self, name: &str) -> &mut Model {
        let Model::Object(members) = self else { unreachable!() };
        if !members.iter().any(|member| member.0 == name) {
            members.push((name.into(), Model::Null));
        }
        &mut members.iter_mut().find(|member| member.0 == name).unwrap().1
    }

    fn remove(&mut self, name: &str) -> bool {
        let Model::Object(members) = self else { return false };
        members.iter().position(|member| member.0 == name).map(|index| members.swap_remove(index)).is_some()
    }

    fn merge(&mut self, patch: &Model) {
        let Model::Object(members) = patch else { return self.clone_from(patch) };
        if !matches!(self, Model::Object(_)) {
            *self = Model::Object(Vec::new());
        }
        for (name, patch) in members {
            if *patch == Model::Null {
                self.remove(name);
            } else {
                self.member(name).merge(patch);
            }
        }
    }

    /// Each child, with the path step to it.
    fn children(&mut self) -> Vec<(String, &mut Model)> {
        match self {
            Model::Array(elements) => (0..).map(|index| format!("[{index}]")).zip(elements).collect(),
            Model::Object(members) => {
                members.iter_mut().map(|(name, value)| (format!(".{name}"), value)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn for_descendants(&mut self, change: &dyn Fn(&mut Model)) {
        for (_, child) in self.children() {
            child.for_descendants(change);
            change(child);
        }
    }
}

fn random_name(random: &mut Random) -> String {
    match random.below(30) {
        0 => "long".repeat(130),
        // These two have the same hash.
        1 => "costarring".into(),
        2 => "liquid".into(),
        number => format!("m{number}"),
    }
}

/// Changes the value at a path, or one inside it.
fn step(document: &mut Document, model: &mut Model, at: &str, random: &mut Random) {
    let mut children = model.children();
    if !children.is_empty() && random.below(3) > 0 {
        let (name, child) = children.swap_remove(random.below(children.len()));
        return step(document, child, &format!("{at}{name}"), random);
    }
    let budget = &mut Budget::default();
    let depth = random.below(3);
    let new = Model::random(random, depth);
    let values = [parse(&new.text())];
    let name = random_name(random);
    let descendants = format!("{at}..*");
    match (random.below(12), &mut *model) {
        (0, _) => {
            assert_eq!(document.merge(&path(at), &values[0], budget), Ok(true));
            model.merge(&new);
        }
        (1, _) => {
            document.calculate(&path(&descendants), Arithmetic::Add, Number::Signed(70), budget).unwrap();
            document.append_string(&path(&descendants), b"+++", budget).unwrap();
            document.toggle(&path(&descendants), budget).unwrap();
            document.insert(&path(&descendants), Some(0), &[parse("null")], budget).unwrap();
            model.for_descendants(&|value| match value {
                Model::Integer(integer) => *integer += 70,
                Model::String(string) => *string += "+++",
                Model::Boolean(boolean) => *boolean ^= true,
                Model::Array(elements) => elements.insert(0, Model::Null),
                _ => {}
            });
        }
        (2, _) => {
            document.delete(&path(&format!("{descendants}.{name}")), budget).unwrap();
            model.for_descendants(&|value| _ = value.remove(&name));
        }
        (3, Model::Array(elements)) => {
            document.delete(&path(&format!("{at}[?(@<0)]")), budget).unwrap();
            elements.retain(|element| !matches!(element, Model::Integer(..0)));
        }
        (4, Model::Array(elements)) => {
            *elements = elements.iter().skip(1).take(9).cloned().collect();
            assert_eq!(document.trim(&path(at), 1, 9, budget).unwrap()[..], [Some(elements.len())]);
        }
        (5, Model::Array(elements)) => {
            let popped = document.pop(&path(at), -1, budget).unwrap().remove(0).unwrap();
            assert_eq!(popped.as_ref().map(text), elements.pop().as_ref().map(Model::text));
        }
        (_, Model::Array(elements)) => {
            let index = random.below(elements.len() + 1);
            elements.insert(index, new);
            document.insert(&path(at), index.try_into().ok(), &values, budget).unwrap();
        }
        (3..7, Model::Object(_)) => {
            assert_eq!(
                document.delete(&path(&format!("{at}.{name}")), budget),
                Ok(model.remove(&name).into())
            );
        }
        (_, Model::Object(_)) => {
            assert_eq!(set(document, &format!("{at}.{name}"), &values[0]), Ok(true));
            *model.member(&name) = new;
        }
        _ => {
            assert_eq!(set(document, at, &values[0]), Ok(true));
            *model = new;
        }
    }
}

#[test]
fn documents_equal_the_model_across_snapshots_and_clones() {
    for seed in 1..=24 {
        let random = &mut Random::new(seed);
        let mut model = Model::random(random, 2);
        let mut document = parse(&model.text());
        let mut clones = Vec::new();
        for _ in 0..80 {
            step(&mut document, &mut model, "$", random);
            assert_eq!(text(&document), model.text(), "seed {seed}");
            match random.below(12) {
                0 => document = reloaded(&document),
                1 => clones.push((document.clone(), model.text())),
                _ => {}
            }
        }
        for (clone, expected) in clones {
            assert_eq!(text(&reloaded(&clone)), expected, "seed {seed}");
        }
    }
}
