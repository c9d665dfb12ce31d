//! Ends the process when any task or thread panics.
//!
//! By default a panic ends only its own task. A node would then go on without, say, the task that opens
//! replicas, and still report that it is ready. After an exit the other replicas take over, and a supervisor
//! restarts the node from its durable state.

use std::backtrace::{Backtrace, BacktraceStatus};

use crate::{exit, output};

/// The exit code of a Rust program whose main thread has panicked.
const EXIT_CODE: u8 = 101;

/// Installs a panic hook that prints the panic and exits, without unwinding.
pub fn exit_on_panic() {
    std::panic::set_hook(Box::new(|info| {
        let thread = std::thread::current();
        let backtrace = Backtrace::capture();
        let backtrace = match backtrace.status() {
            BacktraceStatus::Captured => backtrace.to_string(),
            _ => "set RUST_BACKTRACE=1 to see a backtrace".to_owned(),
        };
        output::stderr_line(format_args!(
            "thread '{}' {info}\n{backtrace}\nerror: exiting because of a bug in Flotilla; please report it",
            thread.name().unwrap_or("unnamed")
        ));
        exit::exit_immediately(EXIT_CODE);
    }));
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const CHILD_VARIABLE: &str = "PANIC_TEST_CHILD";

    /// Runs itself as a child process, because the hook is process-wide.
    #[test]
    fn panic_in_background_task_ends_process_with_its_message() {
        if let Ok(mode) = std::env::var(CHILD_VARIABLE) {
            if mode == "hook" {
                exit_on_panic();
                crate::node::start_logging(flotilla_node::logging::Format::Text).unwrap();
            }
            let runtime = tokio::runtime::Runtime::new().unwrap();
            return drop(runtime.block_on(runtime.spawn(async { panic!("told to panic") })));
        }
        let run = |mode| {
            let name = "panic::tests::panic_in_background_task_ends_process_with_its_message";
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(["--exact", name]).env(CHILD_VARIABLE, mode).output().unwrap()
        };
        assert!(run("control").status.success(), "without the hook, the process survives");
        let output = run("hook");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(EXIT_CODE.into()), "{stderr}");
        assert!(stderr.contains("panicked at") && stderr.contains("told to panic"), "{stderr}");
    }
}
