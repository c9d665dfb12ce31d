//! Detects which fault injection facilities this host provides, by trying each one or locating its tools.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::cgroup;
use super::cleanup::RunTag;
use super::command::{find_program, run_blocking};
use crate::net::filter::FilterAction;

/// A host facility that some faults require.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Capability {
    /// A network namespace for each node.
    NetworkNamespaces,
    /// iptables `DROP` and `REJECT` rules inside a namespace.
    PacketFilters,
    /// The iptables `statistic` match, which drops packets at random.
    PacketLoss,
    /// An ext4 file system on a loop device for each node, which can be shut down to simulate power loss.
    LoopDisks,
    /// libeatmydata, which turns fsync into a no-op.
    NoopFsync,
    /// System call injection with strace.
    SyscallInjection,
    /// datefudge, which shifts the wall clock of one process.
    ClockSkew,
    /// The cgroup CPU controller.
    CpuLimit,
    /// The cgroup memory controller.
    MemoryLimit,
}

const ALL_CAPABILITIES: [Capability; 9] = [
    Capability::NetworkNamespaces,
    Capability::PacketFilters,
    Capability::PacketLoss,
    Capability::LoopDisks,
    Capability::NoopFsync,
    Capability::SyscallInjection,
    Capability::ClockSkew,
    Capability::CpuLimit,
    Capability::MemoryLimit,
];

impl Capability {
    /// Returns the name shown to users.
    pub fn description(self) -> &'static str {
        match self {
            Self::NetworkNamespaces => "network namespaces",
            Self::PacketFilters => "packet filters",
            Self::PacketLoss => "random packet loss",
            Self::LoopDisks => "per-node loop disks",
            Self::NoopFsync => "no-op fsync",
            Self::SyscallInjection => "system call injection",
            Self::ClockSkew => "per-process clock skew",
            Self::CpuLimit => "CPU limits",
            Self::MemoryLimit => "memory limits",
        }
    }
}

/// The capabilities of this host, with a reason for each one that is missing.
#[derive(Clone, Debug)]
pub struct HostCapabilities {
    results: BTreeMap<Capability, Result<(), String>>,
}

impl HostCapabilities {
    /// Tests every capability. Temporary namespaces and cgroups are named after `tag`.
    pub fn detect(tag: &RunTag) -> Self {
        let results = ALL_CAPABILITIES.map(|capability| {
            let result = check_capability(capability, tag).map_err(|error| format!("{error:#}"));
            (capability, result)
        });
        Self { results: results.into() }
    }

    /// Returns whether the host has `capability`.
    pub fn has(&self, capability: Capability) -> bool {
        self.unsupported_reason(capability).is_none()
    }

    /// Returns the reason why the host lacks `capability`, or `None` if it has it.
    pub fn unsupported_reason(&self, capability: Capability) -> Option<&str> {
        self.results.get(&capability).and_then(|result| result.as_ref().err()).map(String::as_str)
    }

    /// Returns one line per capability, starting with `yes` or `no`.
    pub fn summary(&self) -> String {
        let line = |(capability, result): (&Capability, &Result<(), String>)| match result {
            Ok(()) => format!("  yes  {}", capability.description()),
            Err(reason) => format!("  no   {}: {reason}", capability.description()),
        };
        self.results.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

fn check_capability(capability: Capability, tag: &RunTag) -> Result<()> {
    match capability {
        Capability::NetworkNamespaces => check_namespaces(tag),
        Capability::PacketFilters => {
            check_packet_filter(tag, FilterAction::Drop.iptables_args())?;
            check_packet_filter(tag, FilterAction::Reset.iptables_args())
        }
        Capability::PacketLoss => check_packet_filter(tag, FilterAction::RandomLoss.iptables_args()),
        Capability::LoopDisks => check_loop_disks(),
        Capability::NoopFsync => noop_fsync_library().map(drop),
        Capability::SyscallInjection => check_syscall_injection(),
        Capability::ClockSkew => clock_skew_library().map(drop),
        Capability::CpuLimit => cgroup::check_support(cgroup::CgroupKind::Cpu, tag),
        Capability::MemoryLimit => cgroup::check_support(cgroup::CgroupKind::Memory, tag),
    }
}

fn require_root() -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "requires root");
    Ok(())
}

fn require_tool(program: &str, package: &str) -> Result<PathBuf> {
    find_program(program).with_context(|| format!("{program} is missing: install {package}"))
}

fn check_namespaces(tag: &RunTag) -> Result<()> {
    require_root()?;
    require_tool("ip", "iproute2")?;
    require_tool("nsenter", "util-linux")?;
    let name = tag.probe_name();
    run_blocking(&["ip", "netns", "add", &name])?;
    run_blocking(&["ip", "netns", "del", &name]).map(drop)
}

/// Checks that the kernel accepts the iptables `rule`.
fn check_packet_filter(tag: &RunTag, rule: &[&str]) -> Result<()> {
    require_root()?;
    require_tool("iptables", "iptables")?;
    let name = tag.probe_name();
    run_blocking(&["ip", "netns", "add", &name])?;
    let netns_arg = format!("--net=/run/netns/{name}");
    let line = ["nsenter", &netns_arg, "iptables", "-w", "-A", "INPUT", "-s", "10.9.9.9"];
    let result = run_blocking(&[&line[..], rule].concat());
    run_blocking(&["ip", "netns", "del", &name])?;
    result.map(drop)
}

fn check_loop_disks() -> Result<()> {
    require_root()?;
    require_tool("mkfs.ext4", "e2fsprogs")?;
    require_tool("mount", "mount")?;
    ensure!(Path::new("/dev/loop-control").exists(), "no loop devices: /dev/loop-control is missing");
    Ok(())
}

fn check_syscall_injection() -> Result<()> {
    require_tool("strace", "strace")?;
    let line = ["strace", "-o", "/dev/null", "-e", "trace=fsync", "-e", "inject=fsync:error=EIO", "true"];
    run_blocking(&line)?;
    // Some systems (Yama's `ptrace_scope`) allow only an ancestor to attach to a running process.
    let mut child = Command::new("sleep").arg("10").spawn().context("cannot run sleep")?;
    let attached = check_ptrace_attach(child.id());
    // The child may already have exited.
    drop(child.kill());
    drop(child.wait());
    attached
}

fn check_ptrace_attach(pid: u32) -> Result<()> {
    let pid = pid.to_string();
    let output = run_blocking(&[
        "timeout",
        "--preserve-status",
        "-s",
        "INT",
        "0.3",
        "strace",
        "-o",
        "/dev/null",
        "-p",
        &pid,
    ]);
    match output {
        Err(error) if format!("{error:#}").contains("not permitted") => Err(error),
        _ => Ok(()),
    }
}

/// Returns the path of the `LD_PRELOAD` library that shifts a process's wall clock.
pub(crate) fn clock_skew_library() -> Result<PathBuf> {
    // libfaketime is incompatible with the node's allocator: the node exits immediately.
    find_library(&["datefudge/datefudge.so"], "datefudge")
}

/// Returns the path of the `LD_PRELOAD` library that turns fsync into a no-op.
pub(crate) fn noop_fsync_library() -> Result<PathBuf> {
    find_library(&["libeatmydata.so", "libeatmydata.so.1"], "eatmydata")
}

fn find_library(names: &[&str], package: &str) -> Result<PathBuf> {
    let dirs = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
    let mut paths = dirs.iter().flat_map(|dir| names.iter().map(move |name| Path::new(dir).join(name)));
    paths.find(|path| path.exists()).with_context(|| format!("{} is missing: install {package}", names[0]))
}
