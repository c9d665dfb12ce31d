//! Runs this system's implementation beside the fallbacks.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::{fs, io};

use rustix::process::{Pid, Resource, Rlimit, Signal, getpid, getrlimit, setrlimit};

use super::*;

#[test]
fn scratch_file_is_written_and_read_through_its_path() {
    let native = ScratchFile::create("test").unwrap();
    let fallback = portable::ScratchFile::create("test").unwrap();
    for path in [native.path(), fallback.path()] {
        fs::write(&path, "contents").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"contents");
    }
    let path = fallback.path();
    drop(fallback);
    assert!(!path.exists());
}

#[test]
fn fallback_vouches_for_no_connection() {
    let address = "127.0.0.1:1".parse().unwrap();
    assert!(portable::SocketOwners::detect().is_err());
    assert!(portable::SocketOwners.peer_uid(address, address).is_err());
}

#[test]
fn only_the_expected_process_is_signalled() {
    for send in [signal_if, portable::signal_if] {
        for is_expected in [false, true] {
            let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            send(Pid::from_child(&child), Signal::KILL, &|| is_expected).unwrap();
            // `wait` closes the input, so `cat` exits by itself unless it was killed.
            assert_eq!(child.wait().unwrap().signal(), is_expected.then_some(Signal::KILL.as_raw()));
        }
    }
}

#[test]
fn command_matches_only_with_its_subcommand_and_its_whole_value() {
    let matches = |line| portable::has_arguments(line, "node", "--dir", "/my data".as_ref());
    assert!(matches("/bin/flotilla node --dir /my data\n"));
    assert!(matches("/bin/flotilla node --node 1 --dir /my data --zone a\n"));
    for line in ["", "<defunct>\n", "flotilla up --dir /my data\n", "flotilla node --dir /my data2\n"] {
        assert!(!matches(line), "{line}");
    }
    for runs in [runs_command, portable::runs_command] {
        assert!(!runs(getpid(), "node", "--dir", "/my data".as_ref()));
    }
}

/// Runs itself as a child process, because a whole process ignores a signal.
#[test]
fn ignored_hangup_is_detected() {
    const CHILD_VARIABLE: &str = "HANGUP_TEST_CHILD";
    assert_eq!(is_hangup_ignored(), portable::is_hangup_ignored());
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return assert!(is_hangup_ignored());
    }
    let mut child = Command::new("nohup");
    child.arg(std::env::current_exe().unwrap()).arg("ignored_hangup_is_detected").env(CHILD_VARIABLE, "1");
    let output = child.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
}

#[test]
fn process_group_is_listed_until_it_has_only_zombies() {
    assert_group_is_listed_while_it_runs(process_groups);
}

fn assert_group_is_listed_while_it_runs(list: fn(i32) -> io::Result<BTreeSet<i32>>) {
    let mut child = Command::new("setsid").args(["sleep", "300"]).spawn().unwrap();
    let id = i32::try_from(child.id()).unwrap();
    let wait_for = |expected: &[i32]| {
        let is_listed = || list(id).unwrap().iter().eq(expected);
        let mut polls = (0..6000).inspect(|_| std::thread::sleep(std::time::Duration::from_millis(10)));
        assert!(polls.any(|_| is_listed()), "the groups are not {expected:?}");
    };
    wait_for(&[id]);
    child.kill().unwrap();
    wait_for(&[]);
    child.wait().unwrap();
}

/// Runs itself as a child process, because the limit applies to a whole process.
#[test]
fn processes_that_cannot_be_listed_are_an_error() {
    const CHILD_VARIABLE: &str = "LISTING_TEST_CHILD";
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        // The listing fails at different steps, according to the number of free descriptors.
        let lowest_free = u64::try_from(fs::File::open("/").unwrap().as_raw_fd()).unwrap();
        for current in [2, 1, 0].map(|free| Some(lowest_free + free)) {
            setrlimit(Resource::Nofile, Rlimit { current, ..getrlimit(Resource::Nofile) }).unwrap();
            assert!(process_groups(1).is_err() && portable::process_groups(1).is_err());
        }
    } else {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("processes_that_cannot_be_listed").env(CHILD_VARIABLE, "1");
        let output = child.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    }
}

#[test]
fn both_paths_name_this_program() {
    assert_eq!(own_executable().unwrap().canonicalize().unwrap(), portable::own_executable().unwrap());
}

#[test]
fn fallbacks_report_what_they_cannot_do() {
    assert_eq!(portable::memory_limit(), None);
    assert_eq!(portable::resident_bytes(), None);
    assert_eq!(portable::peak_resident_bytes(), None);
    assert_eq!(portable::anonymous_bytes(), None);
    assert_eq!(portable::process_stats().threads, None);
    assert_eq!((portable::cpu_seconds(), portable::cpu_limit()), (None, None));
    assert_eq!(portable::shared_cpu_seconds(&CpuScope::Host(Vec::new())), None);
    let file = tempfile::tempfile().unwrap();
    assert_eq!(portable::enable_direct_io(&file).unwrap_err().kind(), io::ErrorKind::Unsupported);
    assert_eq!(portable::abstract_socket_address(b"a").unwrap_err().kind(), io::ErrorKind::Unsupported);
}

#[cfg(target_os = "linux")]
#[test]
fn linux_reports_the_resources_of_the_process() {
    let stats = process_stats();
    assert!(stats.threads > Some(0) && stats.open_files > Some(0), "{stats:?}");
    assert!(resident_bytes() > Some(0));
    assert!(anonymous_bytes() > Some(0));
    assert!(memory_limit().is_some());
    assert!(cpu_seconds().is_some() && cpu_limit().is_some_and(|limit| limit.cores > 0.0));
}

#[cfg(target_os = "linux")]
#[test]
fn busy_time_of_the_host_covers_only_the_allowed_cpus() {
    let stat =
        "cpu  9 9 9 9 9 9 9 9 0 0\ncpu0 1 2 4 100 200 8 16 32 1 0\ncpu2 64 0 0 100 0 0 0 0 0 0\nctxt 5\n";
    let ticks = |cpus| linux::busy_ticks(stat, &[cpus]);
    assert_eq!([(0, 0), (1, 2), (0, 7)].map(ticks), [63, 64, 127]);
}

mod interop {
    use super::*;

    #[test]
    fn ps_lists_a_process_group_until_it_has_only_zombies() {
        Command::new("ps").output().expect("this test needs ps; run `make deps` as root");
        assert_group_is_listed_while_it_runs(portable::process_groups);
    }
}

#[test]
fn time_that_passes_while_the_host_is_awake_is_no_sleep() {
    let read = || [suspended_ms(), portable::suspended_ms()];
    // A pause within one reading makes it too small.
    let largest = || (0..3).map(|_| read()).max().unwrap();
    let before = largest();
    std::thread::sleep(std::time::Duration::from_millis(20));
    assert!(largest().iter().zip(before).all(|(after, before)| after.abs_diff(before) < 10));
}
