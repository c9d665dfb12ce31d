//! The product makes Linux-only calls in one module, which has a fallback for each.

use crate::repo::{files, read, relative_path, root};

const PLATFORM_MODULE: &str = "common/resources/src/platform/";
/// Parts of the names and paths that exist only on Linux, or that select an operating system.
const LINUX_ONLY: &str = "\"/proc \"proc/ \"/sys/ /dev/shm procfs os::linux target_os memfd pidfd prctl \
                          eventfd inotify epoll fadvise sync_file_range OFlags::DIRECT OFlags::TMPFILE \
                          prlimit rustix::thread tcp_user_timeout quickack tcp_cork";

/// Returns the lines of code in `text` that use something from [`LINUX_ONLY`].
fn violations(text: &str) -> Vec<&str> {
    let names: Vec<&str> = LINUX_ONLY.split(' ').filter(|name| text.contains(name)).collect();
    let code = text.lines().map(str::trim).filter(|line| !line.starts_with("//"));
    code.filter(|line| names.iter().any(|name| line.contains(name))).collect()
}

#[test]
fn linux_only_calls_are_in_the_platform_module() {
    let mut found = Vec::new();
    for path in files(&root(), &["rs"]) {
        let name = relative_path(&path);
        if !name.starts_with(PLATFORM_MODULE) && !name.split('/').any(|part| part == "tests") {
            found.extend(violations(&read(&path)).iter().map(|line| format!("{name}: {line}")));
        }
    }
    assert!(found.is_empty(), "move these calls to {PLATFORM_MODULE}:\n{}\n", found.join("\n"));
}

#[test]
fn violations_are_reported() {
    assert_eq!(violations("// A memfd.\nuse std::os::unix::fs;\n").len(), 0);
    assert_eq!(violations("read(\"/proc/self/stat\");\nuse std::os::linux::net;\n").len(), 2);
}
