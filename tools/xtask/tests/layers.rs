//! Checks the layers of the server: dependencies between its crates, and imports between their modules.
//!
//! It reads manifests and rustfmt-formatted sources as text. Tests and comments may refer to any module.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The directories in `crates/`, from the top layer to the bottom one.
const LAYERS: [&str; 5] = ["server", "monitoring", "frontend", "config", "resp"];

/// The crates with the data structures of module types.
const DATA_STRUCTURES: [&str; 2] = ["json", "probabilistic"];

/// Each top-level module of a crate, with the other ones that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

#[test]
fn no_crate_depends_on_a_higher_layer() {
    for (index, layer) in LAYERS.iter().enumerate() {
        let dependencies = dependencies(layer);
        for higher in &LAYERS[..index] {
            assert!(!dependencies.contains(*higher), "{layer} depends on {higher}");
        }
    }
}

#[test]
fn the_frontend_does_not_depend_on_sled_or_the_data_tools() {
    let of_server = dependencies("server");
    let of_frontend = dependencies("frontend");
    for name in ["sled", "backup", "transfer", "migrate"] {
        assert!(of_server.contains(name), "{name} was not found in the manifests");
        assert!(!of_frontend.contains(name), "frontend depends on {name}");
    }
}

#[test]
fn data_structures_depend_only_on_the_value_interfaces() {
    for name in DATA_STRUCTURES {
        let mut own = dependencies(name);
        own.retain(|dependency| crate_dir(dependency).join("Cargo.toml").exists());
        assert_eq!(Vec::from_iter(own), ["value"], "dependencies of {name}");
    }
}

#[test]
fn top_level_modules_form_no_import_cycle() {
    for layer in LAYERS.into_iter().chain(DATA_STRUCTURES) {
        let imports = imports(&crate_dir(layer).join("src"));
        assert!(imports.values().any(|imported| !imported.is_empty()), "no imports found in {layer}");
        for (module, imported) in &imports {
            // An import through a re-export in lib.rs would hide an edge.
            let reexport = imported.iter().find(|name| !imports.contains_key(*name));
            assert_eq!(reexport, None, "{layer}::{module} must import this from the module that defines it");
        }
        assert_eq!(cyclic_part(imports), Imports::new(), "import cycle in {layer}");
    }
}

#[test]
fn a_cycle_is_found_in_every_form_of_import() {
    let import = |module: &str, source, depth| (module.to_owned(), root_names(source, depth));
    let mut imports = Imports::from([
        import("a", "use crate::{leaf::{X, Y},\n b::Z};", 1),
        import("b", "use super::sibling; fn f() { super::super::c::f() }", 2),
        import("c", "use crate::a;", 1),
        import("leaf", "// crate::a\n#[cfg(test)]\nmod tests {\nuse crate::a; }", 1),
    ]);
    assert_eq!(cyclic_part(imports.clone()).keys().collect::<Vec<_>>(), ["a", "b", "c"]);
    imports.remove("c");
    assert!(cyclic_part(imports).is_empty());
}

fn crate_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates").join(name)
}

/// The dependencies of a crate, including those of the product crates among them, which are named by
/// directory.
fn dependencies(name: &str) -> BTreeSet<String> {
    let manifest = fs::read_to_string(crate_dir(name).join("Cargo.toml")).expect("a crate has a manifest");
    let section = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
    let mut found = BTreeSet::new();
    for line in section.take_while(|line| !line.starts_with('[')) {
        let package = line.split(['.', ' ']).next().unwrap_or_default();
        let own = if package == "kvorum" { Some("server") } else { package.strip_prefix("kvorum-") };
        if let Some(own) = own.filter(|own| crate_dir(own).exists()) {
            found.extend(dependencies(own));
        }
        found.insert(own.unwrap_or(package).to_owned());
    }
    found
}

fn imports(src: &Path) -> Imports {
    let mut imports = Imports::new();
    let mut pending = vec![src.to_owned()];
    while let Some(path) = pending.pop() {
        let relative = path.strip_prefix(src).expect("it is below src").with_extension("");
        let module: Vec<_> =
            relative.iter().filter_map(|part| part.to_str()).filter(|part| *part != "mod").collect();
        if matches!(module[..], [.., "tests" | "testing"] | ["lib" | "main"]) {
            continue;
        }
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("sources are readable");
            pending.extend(entries.flatten().map(|entry| entry.path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).expect("sources are readable");
            let mut names = root_names(&source, module.len());
            names.remove(module[0]);
            imports.entry(module[0].to_owned()).or_default().extend(names);
        }
    }
    imports
}

/// The names in the crate root that a file refers to. Its module is `depth` levels below the root.
fn root_names(source: &str, depth: usize) -> BTreeSet<String> {
    let product = source.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code: String = product.filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.replace(&"super::".repeat(depth), "crate::");
    code.split("crate::").skip(1).flat_map(first_segments).filter(|name| !name.is_empty()).collect()
}

/// The first segment of a path, or of each path in a group such as `{a::b, c::{d, e}}`.
fn first_segments(path: &str) -> Vec<String> {
    let identifier =
        |text: &str| text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    if !path.starts_with('{') {
        return vec![identifier(path)];
    }
    let mut segments = Vec::new();
    let mut nesting = 0;
    for (index, character) in path.char_indices() {
        match character {
            '{' => nesting += 1,
            '}' if nesting == 1 => break,
            '}' => nesting -= 1,
            _ => {}
        }
        if nesting == 1 && matches!(character, '{' | ',') {
            segments.push(identifier(&path[index + 1..]));
        }
    }
    segments
}

/// Removes modules from the bottom up. What remains is in a cycle, or imports one.
fn cyclic_part(mut imports: Imports) -> Imports {
    loop {
        let remaining: BTreeSet<String> = imports.keys().cloned().collect();
        imports.retain(|_, imported| !imported.is_disjoint(&remaining));
        if imports.len() == remaining.len() {
            return imports;
        }
    }
}
