//! Checks that what pages and code cite of each other exists: tests, pages and pictures.

use std::collections::BTreeSet;
use std::path::Path;

use crate::pages::has_anchor;
use crate::repo::{files, read, relative_path, root};

const SOURCE_EXTENSIONS: &[&str] = &["rs", "proto", "py", "js", "html", "sh", "toml", "yml", "yaml", "txt"];

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
}

/// Returns the names of a file that a page may cite: its own, which names a golden story, and those outside
/// its comments.
fn defined_names(path: &Path, source: &str) -> BTreeSet<String> {
    let code = source.lines().filter(|line| !line.trim_start().starts_with(['/', '#']));
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    code.flat_map(words).chain(stem).filter(|word| is_long_name(word)).map(str::to_owned).collect()
}

/// Returns whether `word` is at least four words in snake case, as the names of tests are.
fn is_long_name(word: &str) -> bool {
    word.split('_').filter(|part| !part.is_empty()).count() >= 4 && !word.contains(char::is_uppercase)
}

fn unknown_names<'a>(page: &'a str, defined: &BTreeSet<String>) -> Vec<&'a str> {
    // Pages omit the prefix of metrics.
    let is_defined = |name: &str| defined.contains(name) || defined.contains(&format!("flotilla_{name}"));
    words(page).filter(|word| is_long_name(word) && !is_defined(word)).collect()
}

/// Returns the pages and anchors of the wiki that `source` cites, but that do not exist.
fn unknown_pages(source: &str) -> Vec<&str> {
    let is_in_path = |c: char| c.is_ascii_alphanumeric() || "-_./#".contains(c);
    let cited = source.split("wiki/").skip(1).filter_map(|rest| rest.split(|c| !is_in_path(c)).next());
    let exists = |cited: &str| {
        let (file, anchor) = cited.split_once('#').unwrap_or((cited, ""));
        let path = root().join("wiki").join(file);
        path.exists() && (anchor.is_empty() || has_anchor(&read(&path), anchor))
    };
    cited.map(|cited| cited.trim_end_matches('.')).filter(|cited| !exists(cited)).collect()
}

#[test]
fn tests_that_pages_cite_exist() {
    let sources = files(&root(), SOURCE_EXTENSIONS);
    let defined = sources.iter().flat_map(|path| defined_names(path, &read(path))).collect();
    let mut found = Vec::new();
    // The changelog also names what was removed, and the table of metrics is compared with a running node.
    let is_checked = |path: &Path| !path.ends_with("CHANGELOG.md") && !path.ends_with("Metrics.md");
    for path in files(&root(), &["md"]).iter().filter(|path| is_checked(path)) {
        for name in unknown_names(&read(path), &defined) {
            found.push(format!("{} cites {name}, which is no test or other name", relative_path(path)));
        }
    }
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

#[test]
fn pages_that_messages_and_comments_cite_exist() {
    let mut sources = files(&root(), SOURCE_EXTENSIONS);
    sources.push(root().join("Makefile"));
    let mut found = Vec::new();
    for path in &sources {
        for page in unknown_pages(&read(path)) {
            found.push(format!("{} cites wiki/{page}, which does not exist", relative_path(path)));
        }
    }
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

#[test]
fn every_picture_is_on_a_page() {
    let pages: String = files(&root(), &["md"]).iter().map(|path| read(path)).collect();
    for picture in files(&root().join("wiki"), &["png", "svg"]) {
        let name = picture.file_name().expect("a file has a name").display();
        assert!(pages.contains(&format!("{name})")), "no page shows {name}: show it or delete it");
    }
}

#[test]
fn violations_are_reported() {
    let source = "// an_old_test_name\nfn a_current_test_name() {}";
    let defined = defined_names(Path::new("stories/a_story_of_moves.txt"), source);
    let page = "`a_current_test_name`, `a_story_of_moves`, `an_old_test_name`, `max_in_flight`";
    assert_eq!(unknown_names(page, &defined), ["an_old_test_name"]);

    // The directory is added here, so that this file cites no missing page itself.
    let source = "see @Testing.md. Or @Testing.md#tiers, @Gone.md and @Testing.md#gone".replace('@', "wiki/");
    assert_eq!(unknown_pages(&source), ["Gone.md", "Testing.md#gone"]);
}
