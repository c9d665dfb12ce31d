//! Checks that the paths, links and anchors in Markdown pages exist, and that each page has one title.

use std::path::Path;

use crate::repo::{files, read, relative_path, root};

/// Table rows are exempt, because they cannot be wrapped.
const LINE_COLUMNS_MAX: usize = 120;

/// Returns the text of a page without its fenced code blocks, which hold commands and diagrams.
fn prose(page: &str) -> String {
    let mut fenced = false;
    let mut kept = String::new();
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        } else if !fenced {
            kept.push_str(line);
        }
        kept.push('\n');
    }
    kept
}

/// Returns the repository paths in backticks: spans that contain a slash and start with a top-level name.
fn mentioned_paths(page: &str, top_level: &[String]) -> Vec<String> {
    let prose = prose(page);
    let spans = prose.split('`').skip(1).step_by(2);
    let paths = spans.filter(|span| span.contains('/') && !span.contains([' ', '*', '<', '{', '\n']));
    let paths = paths.map(|path| path.split(':').next().unwrap_or_default().trim_end_matches('/').to_owned());
    paths.filter(|path| top_level.iter().any(|top| path.split('/').next() == Some(top))).collect()
}

/// Returns the file and the anchor of each relative link. Either may be empty.
fn links(page: &str) -> Vec<(String, String)> {
    let prose = prose(page);
    let targets = prose.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target);
    let relative = targets.filter(|target| !target.contains("://") && !target.starts_with('<'));
    let parts = relative.map(|target| target.split_once('#').unwrap_or((target, "")));
    parts.map(|(file, anchor)| (file.to_owned(), anchor.to_owned())).collect()
}

/// Returns whether a heading of `page` has this anchor, which GitHub derives by dropping the punctuation.
pub fn has_anchor(page: &str, anchor: &str) -> bool {
    prose(page).lines().filter(|line| line.starts_with('#')).any(|line| {
        let heading = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.chars().filter(|c| c.is_alphanumeric() || ['-', '_'].contains(c)).eq(anchor.chars())
    })
}

fn count_titles(page: &str) -> usize {
    prose(page).lines().filter(|line| line.starts_with("# ")).count()
}

/// Returns the names in the repository's root, except for `.git` and generated directories.
fn top_level_names() -> Vec<String> {
    let entries = std::fs::read_dir(root()).expect("the root directory is readable");
    let names = entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned());
    names.filter(|name| !["target", ".git", ".tools", ".flotilla"].contains(&&name[..])).collect()
}

fn violations(path: &Path, page: &str, top_level: &[String]) -> Vec<String> {
    let page_name = relative_path(path);
    let mut found = Vec::new();
    for mentioned in
        mentioned_paths(page, top_level).iter().filter(|mentioned| !root().join(mentioned).exists())
    {
        found.push(format!("{page_name} mentions {mentioned}, which does not exist"));
    }
    let dir = path.parent().expect("a page has a parent directory");
    for (file, anchor) in links(page) {
        let target = dir.join(&file);
        if !target.exists() {
            found.push(format!("{page_name} links to {file}, which does not exist"));
        } else if !anchor.is_empty() {
            let text = if file.is_empty() { page } else { &read(&target) };
            if !has_anchor(text, &anchor) {
                found.push(format!("{page_name} links to {file}#{anchor}, but no heading has that anchor"));
            }
        }
    }
    for (number, line) in (1..).zip(page.lines()) {
        if line.chars().count() > LINE_COLUMNS_MAX && !line.starts_with('|') {
            found.push(format!("{page_name}:{number} is longer than {LINE_COLUMNS_MAX} columns: wrap it"));
        }
    }
    if count_titles(page) != 1 {
        found.push(format!(
            "{page_name} has {} titles (lines that start with `# `); it must have exactly one",
            count_titles(page)
        ));
    }
    found
}

#[test]
fn pages_have_valid_paths_and_one_title() {
    let pages = files(&root(), &["md"]);
    assert!(pages.len() > 5, "the wiki is missing: only {} pages found", pages.len());
    let top = top_level_names();
    let found: Vec<_> = pages.iter().flat_map(|path| violations(path, &read(path), &top)).collect();
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

#[test]
fn violations_are_reported() {
    let top = ["proto".to_owned(), "scripts".to_owned()];
    let path = root().join("wiki/Home.md");
    let count = |page: &str| violations(&path, page, &top).len();
    assert_eq!(
        count("# T\n`proto/src/lib.rs:12`, `get/put`, `proto/src/`\n```\n# not a title\n`proto/no`\n```\n"),
        0
    );
    assert_eq!(count("# T\nsee `proto/src/no_such_file.rs`\n"), 1);
    assert_eq!(count("# T\nsee [it](No-such-page.md) and [that](https://example.org/) and [this](#t)\n"), 1);
    assert_eq!(count("# T\n## `Get`, again\n[a](#get-again) [b](Testing.md#tiers)\n"), 0);
    assert_eq!(count("# T\n[a](#tiers) [b](Testing.md#t)\n"), 2);
    assert_eq!(count("# T\n# U\n"), 1);
    assert_eq!(count("no title\n"), 1);
    assert_eq!(count(&format!("# T\n{}\n", "x".repeat(LINE_COLUMNS_MAX + 1))), 1);
}
