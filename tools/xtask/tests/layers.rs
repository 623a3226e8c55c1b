//! Checks the layers of the server: dependencies between its crates, and imports between their modules.
//!
//! It reads manifests and rustfmt-formatted sources as text. Tests and comments may refer to any module.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The directories in `crates/`, from the top layer to the bottom one.
const LAYERS: [&str; 8] =
    ["server", "monitoring", "frontend", "proxy", "daemon", "connection", "config", "resp"];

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
    // The modules of `proxy` are peers, which share the state in its root. Those of `daemon` import no other.
    for layer in
        LAYERS.into_iter().filter(|layer| !["proxy", "daemon"].contains(layer)).chain(DATA_STRUCTURES)
    {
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

/// A proxy is built from these, so it cannot come to hold a node by accident.
#[test]
fn a_proxy_and_what_it_shares_with_servers_reach_neither_the_node_nor_raft() {
    let of_server = dependencies("server");
    for name in ["node", "raft", "openraft", "sled", "tonic"] {
        assert!(of_server.contains(name), "{name} was not found in the manifests");
        for lean in ["proxy", "connection", "endpoint", "config"] {
            assert!(!dependencies(lean).contains(name), "{lean} depends on {name}");
        }
    }
}

#[test]
fn the_frontend_does_not_depend_on_the_proxy() {
    assert!(dependencies("server").contains("proxy"));
    assert!(!dependencies("frontend").contains("proxy"));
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

#[test]
fn the_modules_of_node_import_only_lower_layers() {
    let src = crate_dir("node").join("src");
    let root = fs::read_to_string(src.join("lib.rs")).expect("sources are readable");
    let layers: Vec<_> =
        root.lines().filter_map(|line| line.strip_prefix("//! | `")?.split('`').next()).collect();
    let imports = imports(&src);
    assert_eq!(
        BTreeSet::from_iter(layers.iter().copied()),
        imports.keys().map(String::as_str).collect(),
        "the table in lib.rs must list the top-level modules"
    );
    let upward = upward_imports(&layers, &imports);
    assert!(upward.is_empty(), "imports from a higher layer, or through lib.rs: {upward:?}");
}

/// A method needs no import, so a lower layer could call one that a higher layer adds to its type.
#[test]
fn no_module_of_node_exports_methods_on_the_type_of_another() {
    let mut modules = BTreeMap::<String, String>::new();
    for (module, source) in sources(&crate_dir("node").join("src")) {
        modules.entry(module[0].clone()).or_default().push_str(&source);
    }
    for (module, source) in &modules {
        let extended = extended_types(source);
        assert!(extended.is_empty(), "the methods that {module} adds to {extended:?} must be private");
    }
}

#[test]
fn an_upward_import_is_found_in_every_form() {
    let upward = |source| {
        let imports = Imports::from([("middle".to_owned(), root_names(source, 2))]);
        upward_imports(&["top", "middle", "bottom"], &imports)
    };
    assert!(upward("use crate::bottom::X; use super::sibling;").is_empty());
    assert_eq!(upward("use crate::{bottom::X, top::Y};"), ["middle -> top"]);
    assert_eq!(upward("fn f() { super::super::top::f() }"), ["middle -> top"]);
    assert_eq!(upward("use crate::Reexported;"), ["middle -> Reexported"]);
    assert_eq!(upward("use crate::*;"), ["middle -> *"]);
}

#[test]
fn an_exported_method_on_a_foreign_type_is_found() {
    let source = "struct Own;\nimpl Own {\n    pub fn f() {}\n}\nimpl Private {\n    fn f() {}\n}\n\
        impl<T> lower::Foreign<T> {\n    pub(crate) fn f() {}\n}";
    assert_eq!(extended_types(source), ["Foreign"]);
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
    for (module, source) in sources(src) {
        let mut names = root_names(&source, module.len());
        names.remove(&module[0]);
        imports.entry(module[0].clone()).or_default().extend(names);
    }
    imports
}

/// The module path and the text of each file, except for the crate root and files of tests.
fn sources(src: &Path) -> Vec<(Vec<String>, String)> {
    let mut sources = Vec::new();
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
            sources.push((module.into_iter().map(str::to_owned).collect(), source));
        }
    }
    sources
}

/// The imports of anything but a lower layer, which includes re-exports. `layers` begins with the top one.
fn upward_imports(layers: &[&str], imports: &Imports) -> Vec<String> {
    let mut upward = Vec::new();
    for (index, layer) in layers.iter().enumerate() {
        for name in imports.get(*layer).into_iter().flatten() {
            if !layers[index + 1..].contains(&name.as_str()) {
                upward.push(format!("{layer} -> {name}"));
            }
        }
    }
    upward
}

/// The types that get methods other than private ones in this source, but are not defined in it.
fn extended_types(source: &str) -> Vec<&str> {
    let words: Vec<_> = source.split(|c: char| !c.is_alphanumeric()).collect();
    let is_defined =
        |name: &str| words.windows(2).any(|it| matches!(it[0], "struct" | "enum" | "trait") && it[1] == name);
    let extended = source.split("\nimpl").skip(1).filter_map(|rest| {
        let (header, body) = rest.split_once('{')?;
        let exports = body
            .lines()
            .skip(1)
            .take_while(|line| line.is_empty() || line.starts_with(' '))
            .any(|line| line.starts_with("    pub"));
        let path = if header.starts_with('<') { header.split_once("> ")?.1 } else { header };
        path.trim().split(['<', '\n']).next()?.rsplit([':', ' ']).next().filter(|_| exports)
    });
    extended.filter(|name| !is_defined(name)).collect()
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
    let identifier = |text: &str| {
        text.trim_start().chars().take_while(|c| c.is_alphanumeric() || matches!(c, '_' | '*')).collect()
    };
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
