//! Checks that the crate graph matches `wiki/Architecture.md`, and that certain third-party libraries are
//! confined to certain crates.

use std::collections::BTreeSet;

use toml::{Table, Value};

use crate::repo::{members, read, root};

/// The product crates, without their `flotilla-` prefix, and the crates of this workspace that each may
/// depend on.
///
/// Every other crate is a harness. A harness may depend on anything; a product crate may use one only in its
/// tests. Any test may also use `server`, to listen as a node does, and `admin`, to probe one.
const PRODUCT: &[(&str, &str)] = &[
    ("types", ""),
    ("resources", "types"),
    ("tls", "resources"),
    ("env", "types tls resources"),
    ("messages", "types"),
    ("etcd-messages", ""),
    ("keyspace", "types etcd-messages"),
    ("shardkv", "types messages etcd-messages keyspace"),
    ("cloud-migration", "types messages"),
    ("shardctrler", "types messages cloud-migration"),
    ("dump", "types messages"),
    ("objstore", "resources env dump"),
    // These three depend only on message types, so a change to a state machine does not rebuild them.
    ("proto", "types messages"),
    ("raft-store", "types resources env proto"),
    ("client", "types resources env proto"),
    ("admin", "types resources env proto etcd-messages client"),
    ("reserver", "types resources env proto client"),
    ("server", "types resources env proto"),
    ("gateway", "types resources env proto server client reserver"),
    ("redis", "types resources env proto server client gateway"),
    ("etcd", "types resources env proto etcd-messages keyspace server client gateway"),
    ("dashboard", "types resources env proto etcd-messages server client admin gateway redis etcd"),
    ("node-base", "types resources env proto server client raft-store shardkv shardctrler cloud-migration"),
    (
        "node-data",
        "types resources env proto server client raft-store shardkv shardctrler cloud-migration reserver \
         etcd-messages node-base",
    ),
    ("backup-rows", "types proto raft-store shardkv cloud-migration dump node-data"),
    (
        "node-backup",
        "types resources env proto server client raft-store shardkv shardctrler cloud-migration dump objstore \
         node-base node-data backup-rows",
    ),
    (
        "node-control",
        "types resources env proto server client raft-store shardkv shardctrler cloud-migration node-base \
         node-data node-backup",
    ),
    (
        "node",
        "types resources env proto server client admin gateway redis etcd dashboard raft-store shardkv shardctrler \
         cloud-migration dump objstore etcd-messages keyspace node-base node-data node-backup node-control",
    ),
    ("cli", "types resources env proto etcd-messages client admin node cloud-migration dump objstore"),
];

/// The top-level folders that hold crates. Each may use only those after it.
const FOLDERS: &str =
    "examples tests cli node gateway client raft-store shardkv shardctrler cloud-migration proto common";

/// The pure crates, which must not use clocks, randomness or I/O.
const PURE: [&str; 8] =
    ["types", "messages", "etcd-messages", "keyspace", "shardkv", "shardctrler", "cloud-migration", "dump"];
/// The deterministic libraries that pure crates may use. An `indexmap` iterates in insertion order,
/// regardless of what `foldhash` returns.
const PURE_MAY_USE: &str = "prost bytes serde serde_json thiserror crc32c zstd blake3 md-5 aes-gcm-siv aead-stream \
                            xxhash-rust indexmap foldhash hex humantime crc strum";

/// Libraries that only the named crates may use, so that replacing one changes little.
const CONFINED: [(&str, &str); 7] = [
    ("openraft", "raft-store"),
    ("rocksdb", "raft-store"),
    ("bincode", "proto"),
    ("object_store", "objstore"),
    ("reqwest", "objstore"),
    ("redis", "cli lab workload"),
    ("porcupine-rs", "checker"),
];

/// The crates that may have the `mutants` feature. Cargo unifies features, so any other would inject bugs
/// everywhere.
const MAY_HAVE_MUTANTS: [&str; 2] = ["types", "sim"];

/// Returns the section and the real package name of each dependency.
fn dependencies(manifest: &Table) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    for (section, value) in manifest {
        match (&section[..], value) {
            ("dependencies" | "dev-dependencies" | "build-dependencies", Value::Table(listed)) => {
                for (key, value) in listed {
                    found.push((&section[..], value.get("package").and_then(Value::as_str).unwrap_or(key)));
                }
            }
            ("target", Value::Table(targets)) => {
                found.extend(targets.values().filter_map(Value::as_table).flat_map(dependencies));
            }
            _ => {}
        }
    }
    found
}

fn product(name: &str) -> Option<&'static str> {
    PRODUCT.iter().find(|(product, _)| *product == name).map(|(_, allowed)| *allowed)
}

fn is_allowed(name: &str, section: &str, package: &str) -> bool {
    let in_tests = section == "dev-dependencies";
    let lists = |list: &str, item: &str| list.split(' ').any(|listed| listed == item);
    if let Some(ours) = package.strip_prefix("flotilla-") {
        let is_fixture = lists("server admin", ours) || product(ours).is_none();
        return product(name).is_none_or(|allowed| lists(allowed, ours) || (in_tests && is_fixture));
    }
    if let Some((_, owners)) = CONFINED.iter().find(|(library, _)| *library == package) {
        return lists(owners, name);
    }
    let is_generator = section == "build-dependencies" && lists("protox prost-build", package);
    !PURE.contains(&name) || in_tests || is_generator || lists(PURE_MAY_USE, package)
}

fn violations(name: &str, manifest: &Table) -> Vec<String> {
    let forbidden =
        dependencies(manifest).into_iter().filter(|(section, package)| !is_allowed(name, section, package));
    let mut found: Vec<_> = forbidden
        .map(|(section, package)| format!("{name} must not have {package} in [{section}]"))
        .collect();
    if manifest.get("lints").and_then(|lints| lints.get("workspace")) != Some(&Value::Boolean(true)) {
        found.push(format!("{name} does not inherit the workspace's lints: [lints] workspace = true"));
    }
    if !MAY_HAVE_MUTANTS.contains(&name) && manifest.to_string().contains("mutants") {
        found.push(format!("{name} must not use the mutants feature: only {MAY_HAVE_MUTANTS:?} may"));
    }
    let default = manifest.get("features").and_then(|features| features.get("default"));
    if default.is_some_and(|default| default.to_string().contains("mutants")) {
        found.push(format!("{name} enables mutants by default"));
    }
    found
}

/// Returns the directory, the name without its prefix and the manifest of each crate.
fn crates() -> Vec<(String, String, Table)> {
    let load = |dir: String| {
        let manifest: Table = read(&root().join(&dir).join("Cargo.toml")).parse().expect("TOML");
        let name = manifest["package"]["name"].as_str().and_then(|name| name.strip_prefix("flotilla-"));
        (dir, name.expect("package names start with flotilla-").to_owned(), manifest)
    };
    members().into_iter().map(load).collect()
}

#[test]
fn dependencies_follow_the_architecture() {
    let found: Vec<_> = crates().iter().flat_map(|(_, name, manifest)| violations(name, manifest)).collect();
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

#[test]
fn no_folder_imports_one_above_it() {
    let depth = |dir: &str| {
        let position = FOLDERS.split(' ').position(|folder| dir.split('/').next() == Some(folder));
        position.unwrap_or_else(|| panic!("add the folder of {dir} to wiki/Architecture.md and to FOLDERS"))
    };
    let crates = crates();
    for (dir, _, manifest) in &crates {
        // The listeners that share `common/server` all answer in the messages of `proto`.
        let dir = if dir == "common/server" { "proto" } else { dir };
        for (section, package) in dependencies(manifest) {
            let used = crates.iter().find(|(_, name, _)| package.strip_prefix("flotilla-") == Some(name));
            if let Some((used_dir, ..)) = used.filter(|_| section != "dev-dependencies") {
                assert!(depth(dir) <= depth(used_dir), "{dir} imports {used_dir}, which lies above it");
            }
        }
    }
}

#[test]
fn every_crate_is_a_known_product_crate_or_a_harness() {
    let is_harness = |dir: &str| dir.starts_with("tests/") || dir == "examples";
    let outside_tests = crates().into_iter().filter(|(dir, ..)| !is_harness(dir));
    let found: BTreeSet<_> =
        outside_tests.map(|(_, name, _)| name).filter(|name| !name.ends_with("-testkit")).collect();
    let known = PRODUCT.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(found, known, "add a new crate to wiki/Architecture.md and to PRODUCT");
}

/// Clippy reads the nearest `clippy.toml` and merges nothing, so each pure crate needs a full copy.
#[test]
fn pure_crates_ban_what_would_make_replicas_diverge() {
    let expected = read(&root().join("common/types/clippy.toml"));
    for ban in
        "HashMap HashSet Instant SystemTime std::fs:: std::net:: std::thread:: std::env:: rand::".split(' ')
    {
        assert!(expected.contains(ban), "common/types/clippy.toml does not ban {ban}");
    }
    let shared: Table = read(&root().join("clippy.toml")).parse().expect("TOML");
    let pure: Table = expected.parse().expect("TOML");
    for (key, value) in &shared {
        assert_eq!(pure.get(key), Some(value), "repeat {key} in the pure crates' clippy.toml");
    }
    for (dir, ..) in crates().iter().filter(|(_, name, _)| PURE.contains(&&name[..])) {
        let dir = root().join(dir);
        let nearest = dir.ancestors().map(|dir| dir.join("clippy.toml")).find(|path| path.exists());
        assert!(read(&nearest.expect("a clippy.toml")) == expected, "{}: wrong clippy.toml", dir.display());
    }
}

#[test]
fn every_package_comes_from_this_repository_or_crates_io() {
    let lock: Table = read(&root().join("Cargo.lock")).parse().expect("Cargo.lock is TOML");
    for package in lock["package"].as_array().expect("a list of packages") {
        let name = package["name"].as_str();
        let source = package.get("source").and_then(Value::as_str);
        let ours = name.is_some_and(|name| name.starts_with("flotilla-"));
        let known = source == Some("registry+https://github.com/rust-lang/crates.io-index");
        assert!(ours || known, "{name:?} comes from {source:?}");
    }
}

#[test]
fn violations_are_reported() {
    let count = |name: &str, text: &str| {
        violations(name, &format!("{text}\n[lints]\nworkspace = true\n").parse().expect("TOML")).len()
    };
    assert_eq!(count("shardkv", "[dependencies]\nflotilla-types.workspace = true\nprost = \"1\""), 0);
    for (name, manifest) in [
        ("types", "[dependencies]\nflotilla-shardkv.workspace = true"),
        ("proto", "[dependencies]\nflotilla-shardkv.workspace = true"),
        ("cli", "[dependencies]\nflotilla-checker.workspace = true"),
        ("gateway", "[dev-dependencies]\nflotilla-node.workspace = true"),
        ("raft-store", "[dependencies]\nx = { package = \"flotilla-shardkv\", path = \"x\" }"),
        ("shardkv", "[dependencies]\ntokio = \"1\""),
        ("shardkv", "[dependencies]\nproptest = \"1\""),
        ("node", "[target.'cfg(unix)'.dependencies]\nrocksdb = \"1\""),
        ("client", "[build-dependencies]\nbincode = \"1\""),
        ("cli", "[dependencies]\nflotilla-types = { path = \"x\", features = [\"mutants\"] }"),
        ("sim", "[features]\ndefault = [\"mutants\"]\nmutants = []"),
    ] {
        assert_eq!(count(name, manifest), 1, "{name}: {manifest}");
    }
    assert_eq!(violations("types", &Table::new()).len(), 1, "missing lints must be reported");
}
