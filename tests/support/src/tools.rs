//! What the tests in `interop` and `root` modules need from the host. Each function panics, and names the
//! next step, if the host lacks it.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the path of a program whose version `scripts/tool.sh` pins. The script installs it on first use.
pub fn pinned(program: &str) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/tool.sh");
    let run = Command::new("bash").arg(script).arg(program).output().unwrap();
    assert!(run.status.success(), "this test needs {program}:\n{}", String::from_utf8_lossy(&run.stderr));
    String::from_utf8_lossy(&run.stdout).trim().into()
}

/// Returns the path of a program that a Debian package puts on the `PATH`.
pub fn system(program: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|dir| dir.join(program)).find(|file| file.is_file());
    found.unwrap_or_else(|| missing(program))
}

/// Fails the test because `what`, a part of a Debian package, is not installed.
pub fn missing(what: &str) -> ! {
    panic!("this test needs {what}, which is not installed; run `make deps` as root")
}

/// Fails the test unless it runs as root.
pub fn require_root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root; run `make test-root` as root");
}

/// Returns the `LD_PRELOAD` library that shifts a process's wall clock.
pub fn datefudge() -> PathBuf {
    let dirs = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
    dirs.iter()
        .map(|dir| PathBuf::from(dir).join("datefudge/datefudge.so"))
        .find(|path| path.exists())
        .unwrap_or_else(|| missing("datefudge"))
}
