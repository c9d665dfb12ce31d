//! The table of log events in `wiki/Monitoring.md` lists exactly the events that the code logs.

use std::collections::BTreeSet;

use crate::repo::{files, read, relative_path, root};

/// Returns the names that follow `marker` in `text`, up to the next quote or backtick.
fn names<'a>(text: &'a str, marker: &'a str) -> impl Iterator<Item = String> + 'a {
    let names = text.split(marker).skip(1).filter_map(|rest| rest.split(['"', '`']).next());
    names.filter(|name| !name.is_empty() && !name.starts_with([',', ' '])).map(str::to_owned)
}

#[test]
fn wiki_lists_exactly_the_events_that_are_logged() {
    let paths = files(&root(), &["rs"]).into_iter().filter(|path| !relative_path(path).contains("tests"));
    let sources: String = paths.map(|path| read(&path)).collect();
    let markers = [" event = \"", "(event = \"", ".event = Some(\""];
    let logged: BTreeSet<String> = markers.iter().flat_map(|marker| names(&sources, marker)).collect();
    let page = read(&root().join("wiki/Monitoring.md"));
    let (_, section) = page.split_once("### Events").expect("the page has the section");
    let rows =
        section.lines().take_while(|line| !line.starts_with('#')).filter(|line| line.starts_with("| `"));
    let listed: BTreeSet<String> =
        rows.filter_map(|row| row.split('|').nth(1)).flat_map(|it| names(it, "`")).collect();
    assert!(logged.contains("leader_elected"), "{logged:?}");
    assert_eq!(logged.symmetric_difference(&listed).collect::<Vec<_>>(), Vec::<&String>::new());
}
