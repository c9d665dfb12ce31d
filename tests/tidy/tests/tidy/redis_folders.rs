//! The folders of the Redis crate stand in the order of a request, and each uses only those below it.

use crate::repo::{files, read, relative_path, root};

const SOURCES: &str = "gateway/redis/src";
/// From the top to the bottom.
const FOLDERS: [&str; 6] = ["server", "execution", "commands", "overlay", "tree", "resp"];
/// The uses of a higher folder. This list may only shrink.
const EXCEPTIONS: [&str; 1] = [
    // The table also lists the commands that need a connection.
    "gateway/redis/src/commands/table.rs uses server",
];

/// Returns the folders above `folder` that the code in `text` names.
fn higher_folders(folder: &str, text: &str) -> Vec<&'static str> {
    let code: String = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let is_named =
        |higher: &&str| ["crate", "super"].iter().any(|it| code.contains(&format!("{it}::{higher}")));
    FOLDERS.into_iter().take_while(|higher| *higher != folder).filter(is_named).collect()
}

#[test]
fn each_folder_uses_only_those_below_it() {
    let sources = root().join(SOURCES);
    let mut found = Vec::new();
    for path in files(&sources, &["rs"]) {
        let top = path.strip_prefix(&sources).unwrap().iter().next().unwrap().to_str().unwrap();
        if !["lib.rs", "tests"].contains(&top) {
            assert!(FOLDERS.contains(&top), "move {} into one of {FOLDERS:?}", relative_path(&path));
            let higher = higher_folders(top, &read(&path));
            found.extend(higher.iter().map(|higher| format!("{} uses {higher}", relative_path(&path))));
        }
    }
    assert_eq!(found, EXCEPTIONS);
}

#[test]
fn use_of_a_higher_folder_is_reported() {
    let text = "//! [`crate::commands`]\nuse crate::resp::value;\nfn f() { crate::execution::run() }";
    assert_eq!(higher_folders("overlay", text), ["execution"]);
}
