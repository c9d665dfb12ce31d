//! What this machine lets us do. Nothing is believed: each ability is tried once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::cgroup;
use super::cleanup::RunTag;
use super::command::{find_program, run_blocking};
use crate::net::filter::FilterAction;

/// Something that a fault needs of the machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Capability {
    /// Network namespaces, each node in its own.
    NetworkNamespaces,
    /// Packet filters in them.
    PacketFilters,
    /// Packet filters that leave it to chance.
    PacketLoss,
    /// A file system of its own for each node, which can be cut off.
    LoopDisks,
    /// Syncs that do nothing.
    NoopFsync,
    /// Failing or slow system calls.
    SyscallInjection,
    /// Clocks of single processes.
    ClockSkew,
    /// Limits on a process's CPU time.
    CpuLimit,
    /// Limits on a process's memory.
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
    /// In words.
    pub fn description(self) -> &'static str {
        match self {
            Self::NetworkNamespaces => "network namespaces",
            Self::PacketFilters => "packet filters",
            Self::PacketLoss => "packets lost by chance",
            Self::LoopDisks => "a disk for each node",
            Self::NoopFsync => "disks that lie about syncs",
            Self::SyscallInjection => "failing system calls",
            Self::ClockSkew => "clocks of single processes",
            Self::CpuLimit => "CPU limits",
            Self::MemoryLimit => "memory limits",
        }
    }
}

/// What the machine can do, and why not where it cannot.
#[derive(Clone, Debug)]
pub struct HostCapabilities {
    results: BTreeMap<Capability, Result<(), String>>,
}

impl HostCapabilities {
    /// Tries everything.
    pub fn detect(tag: &RunTag) -> Self {
        let results = ALL_CAPABILITIES.map(|capability| {
            let result = check_capability(capability, tag).map_err(|error| format!("{error:#}"));
            (capability, result)
        });
        Self { results: results.into() }
    }

    /// Whether the machine can do this.
    pub fn has(&self, capability: Capability) -> bool {
        self.unsupported_reason(capability).is_none()
    }

    /// Why the machine cannot do this; none: it can.
    pub fn unsupported_reason(&self, capability: Capability) -> Option<&str> {
        self.results.get(&capability).and_then(|result| result.as_ref().err()).map(String::as_str)
    }

    /// A line for each ability.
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
    ensure!(rustix::process::geteuid().is_root(), "needs root");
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

/// Whether the kernel takes such a packet filter.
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
    ensure!(Path::new("/dev/loop-control").exists(), "there are no loop devices");
    Ok(())
}

fn check_syscall_injection() -> Result<()> {
    require_tool("strace", "strace")?;
    let line = ["strace", "-o", "/dev/null", "-e", "trace=fsync", "-e", "inject=fsync:error=EIO", "true"];
    run_blocking(&line)?;
    // Some systems let nobody but a parent trace a process that already runs.
    let mut child = Command::new("sleep").arg("10").spawn().context("cannot run sleep")?;
    let attached = check_ptrace_attach(child.id());
    // It may have ended by itself.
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

/// The library that gives a process another clock.
pub(crate) fn clock_skew_library() -> Result<PathBuf> {
    // Not faketime's: the node's allocator does not bear it, and the node ends at once.
    find_library(&["datefudge/datefudge.so"], "datefudge")
}

/// The library that turns every sync into nothing.
pub(crate) fn noop_fsync_library() -> Result<PathBuf> {
    find_library(&["libeatmydata.so", "libeatmydata.so.1"], "eatmydata")
}

fn find_library(names: &[&str], package: &str) -> Result<PathBuf> {
    let dirs = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
    let mut paths = dirs.iter().flat_map(|dir| names.iter().map(move |name| Path::new(dir).join(name)));
    paths.find(|path| path.exists()).with_context(|| format!("{} is missing: install {package}", names[0]))
}
