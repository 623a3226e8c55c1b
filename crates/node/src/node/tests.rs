//! Checks that background jobs hold the handles that they use, and not the whole server.

use std::path::Path;

/// The files and folders below `src` that may use `Node`, besides tests.
const MAY_USE_NODE: [&str; 4] = ["lib.rs", "node", "admin/service.rs", "admin/status.rs"];

#[test]
fn only_the_assembly_and_the_admin_service_use_node() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut paths = vec![src.clone()];
    let mut uses = Vec::new();
    while let Some(path) = paths.pop() {
        let name = path.strip_prefix(&src).unwrap();
        let is_test = name.file_stem().is_some_and(|stem| stem == "tests");
        if is_test || MAY_USE_NODE.iter().any(|allowed| name == Path::new(allowed)) {
            continue;
        }
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let lines = (1..).zip(text.lines()).filter(|(_, line)| uses_node(line));
            uses.extend(lines.map(|(number, _)| format!("{}:{number}", name.display())));
        }
    }
    assert!(uses.is_empty(), "pass the handles that are needed instead of `Node`: {uses:?}");
}

/// Comments do not count, because documentation links to `Node`.
fn uses_node(line: &str) -> bool {
    let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
    !line.trim_start().starts_with("//") && words.any(|word| word == "Node")
}
