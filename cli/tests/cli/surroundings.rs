//! How `flotilla` treats its host: how it divides its memory, and files that are not its own.

use std::fs;

use flotilla_node::{NodeSettings, budgets};

use crate::{EXIT_FAILURE, assert_fails};

const GIB: usize = 1 << 30;

#[test]
fn caches_and_queues_leave_half_of_any_memory_limit_free() {
    for limit in [GIB / 4, GIB / 2, GIB, 2 * GIB, 4 * GIB, 256 * GIB] {
        let mut budgets = budgets(&NodeSettings { memory_limit_bytes: limit, ..NodeSettings::default() });
        budgets.retain(|name, _| {
            name.ends_with("-bytes")
                && !["memory-limit-bytes", "reply-bytes", "poll-bytes"].contains(&&name[..])
        });
        let total = budgets.values().sum::<u64>() as usize;
        assert!((limit / 4..=limit / 2 + limit / 64).contains(&total), "{limit}: {budgets:?}");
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
