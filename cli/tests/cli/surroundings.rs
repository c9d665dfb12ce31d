//! How `flotilla` treats its host: how it divides its memory, and files that are not its own.

use std::fs;

use flotilla_node::{NodeSettings, budgets};
use flotilla_resources::memory::Share;

use crate::{EXIT_FAILURE, assert_fails};

#[test]
fn documented_shares_of_the_memory_limit_are_those_of_a_node() {
    let page = include_str!("../../../wiki/Limits.md");
    for share in Share::ALL.map(Share::name) {
        let sizes = [256_usize << 20, 1 << 30, 16 << 30].map(|memory_limit_bytes| {
            let budgets = budgets(&NodeSettings { memory_limit_bytes, ..NodeSettings::default() });
            (budgets[&format!("{share}-bytes")] >> 20).to_string()
        });
        let row = format!("| `{share}` | {} |", sizes.join(" | "));
        assert!(page.contains(&row), "wiki/Limits.md lacks the row {row}");
    }
}

#[test]
fn up_refuses_directory_with_foreign_files_under_the_names_that_it_uses() {
    for name in ["lock", "cluster.toml.tmp"] {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        fs::write(dir.path().join(name), "precious").unwrap();
        // The error names the foreign file, and never `lost+found`.
        let expected = format!("it contains {name})");
        assert_fails(&["up", "--detach", "--dir", dir.path().to_str().unwrap()], EXIT_FAILURE, &[&expected]);
        assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), "precious");
    }
}
