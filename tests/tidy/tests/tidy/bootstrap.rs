//! The checks of `scripts/bootstrap.sh`.

use std::process::Command;

use crate::repo::root;

/// Runs the checks with `free_gb` of free space, and `built_gb` in the target directory. Returns the error.
fn check_disk(free_gb: u64, built_gb: u64) -> Option<String> {
    let target = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("bootstrap");
    std::fs::create_dir_all(target.join("debug")).expect("a directory");
    let script = format!(
        "df() {{ echo; echo disk 0 0 {}; }}; du() {{ echo {}; }}; export -f df du; scripts/bootstrap.sh --check",
        free_gb << 20,
        built_gb << 20
    );
    let mut bash = Command::new("bash");
    bash.args(["-c", &script]).current_dir(root()).env("CARGO_TARGET_DIR", target).env_remove("DISK_GB_MIN");
    let output = bash.output().expect("bash runs");
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn disk_must_have_space_for_what_is_not_built_yet() {
    assert_eq!(check_disk(5, 0), None);
    assert_eq!(check_disk(3, 2), None);
    let error = check_disk(1, 1).expect("an earlier build does not end the check");
    assert!(error.contains("1024 MB are free") && error.contains("needs 4096 MB"), "{error}");
}
