//! Checks the Markdown pages of the repository: links, anchors and cited source paths resolve, and the manual
//! contains the terms that users search for. External links and fenced code blocks are not checked.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::fs;
use std::path::{Path, PathBuf};

/// The top-level directories that are searched for pages, and with which a cited path starts.
const SOURCE_DIRS: [&str; 8] = ["crates", "deploy", "docs", "examples", "fuzz", "jepsen", "tests", "tools"];

const SEARCH_TERMS: [&str; 8] =
    ["TTL", "rollback", "resharding", "slot migration", "split brain", "mTLS", "OOM", "disaster recovery"];

#[test]
fn relative_links_and_anchors_resolve() {
    let mut broken = Vec::new();
    for page in all_pages() {
        for link in relative_links(&prose(&page)) {
            if !resolves(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn cited_source_paths_exist() {
    let mut missing = Vec::new();
    for page in all_pages() {
        for path in cited_paths(&prose(&page)) {
            if !root().join(path).exists() {
                missing.push(format!("{}: {path}", page.display()));
            }
        }
    }
    assert!(missing.is_empty(), "missing paths: {missing:#?}");
}

#[test]
fn the_user_manual_contains_the_usual_search_terms() {
    let manual: String = pages_in(&root().join("docs")).map(|page| prose(&page).to_lowercase()).collect();
    let words: Vec<&str> = manual.split(|c: char| !c.is_alphanumeric()).collect();
    let words = words.join(" ");
    let mut missing = SEARCH_TERMS.to_vec();
    missing.retain(|term| !words.contains(&format!(" {} ", term.to_lowercase())));
    assert!(missing.is_empty(), "the manual never mentions {missing:?}");
}

#[test]
fn links_paths_and_anchors_are_recognised() {
    let text =
        "[`a`](a.md#b), [c](https://c.invalid), `f[0](x)`, `tests/run.py ARG`, `crates/<name>`, `wal/`";
    assert_eq!(relative_links(text), ["a.md#b"]);
    assert_eq!(cited_paths(text), ["tests/run.py"]);
    assert_eq!(anchor("## Raft's log: `read-only_wal/`").unwrap(), "rafts-log-read-only_wal");
    assert_eq!(anchor("#!lua is not a heading"), None);
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())
}

fn pages_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    entries(dir).filter(|path| path.extension().is_some_and(|extension| extension == "md"))
}

fn all_pages() -> Vec<PathBuf> {
    let mut pages: Vec<PathBuf> = pages_in(root()).collect();
    let mut pending = SOURCE_DIRS.map(|dir| root().join(dir)).to_vec();
    while let Some(dir) = pending.pop() {
        pages.extend(pages_in(&dir));
        pending.extend(entries(&dir).filter(|path| path.is_dir() && !path.ends_with("target")));
    }
    pages
}

/// The text of a page without its fenced code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

fn relative_links(prose: &str) -> Vec<&str> {
    let outside_code_spans = prose.split('`').step_by(2);
    outside_code_spans
        .flat_map(|text| text.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.contains(':'))
        .collect()
}

/// Paths in code spans that start at the repository root and contain no placeholder.
fn cited_paths(prose: &str) -> Vec<&str> {
    let code_spans = prose.split('`').skip(1).step_by(2);
    code_spans
        .flat_map(str::split_whitespace)
        .filter(|word| word.split_once('/').is_some_and(|(dir, _)| SOURCE_DIRS.contains(&dir)))
        .filter(|path| !path.contains(['<', '*', '{']))
        .collect()
}

fn resolves(page: &Path, link: &str) -> bool {
    let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.with_file_name(path) };
    if fragment.is_empty() {
        return target.exists();
    }
    target.is_file() && prose(&target).lines().filter_map(anchor).any(|anchor| anchor == fragment)
}

/// The anchor that GitHub gives this line, if it is a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')?;
    let mut anchor = title.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
    Some(anchor)
}
