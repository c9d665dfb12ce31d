//! The faults that the nemesis injects into processes, disks, hosts and the network.
//!
//! [`FaultClass::inject`] runs a fault from start to end: it injects the fault, holds it for a given time and
//! heals it. It returns *evidence* that the fault took effect, such as the packet counter of an iptables
//! rule. A fault without evidence fails the run, so a broken injector cannot make a test pass.
//!
//! Up to three faults are active at once, each from a different [`FaultFamily`]. A fault that kills or
//! modifies a node first claims the node ([`RunContext::claim`]), so two faults never act on the same
//! process.
//!
//! The default faults stay within Raft's failure model. In particular, at most one node at a time has lost
//! fsynced data, and it is rebuilt before the next one loses any.

mod corruption;
pub(crate) mod crash_points;
mod disk;
mod host;
mod links;
mod process;
mod strace;

use std::time::Duration;

use anyhow::Result;
use flotilla_checker::history::Fault;
use flotilla_env::Rng;

use crate::host::capabilities::{Capability, HostCapabilities};
use crate::run::context::RunContext;

/// The resource that a fault acts on. At most one fault of each family is active at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultFamily {
    /// Kills, pauses and restarts of processes.
    Process,
    /// Partitions, resets, delay and packet loss.
    Network,
    /// Power loss, I/O errors and corruption.
    Disk,
    /// Clock skew, resource limits and overload.
    Host,
}

macro_rules! classes {
    ($($name:ident $text:literal $family:ident [$($need:ident),*] $about:literal;)*) => {
        /// A kind of fault that the nemesis can inject.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum FaultClass {
            $(#[doc = $about] $name,)*
        }

        impl FaultClass {
            /// All fault classes.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the name used by `--faults` and in the history.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// Returns the one-line description that `--list-faults` prints.
            pub fn description(self) -> &'static str {
                match self { $(Self::$name => $about,)* }
            }

            /// Returns the family of this fault.
            pub fn family(self) -> FaultFamily {
                match self { $(Self::$name => FaultFamily::$family,)* }
            }

            /// Returns the host capabilities that this fault requires.
            pub fn required_capabilities(self) -> &'static [Capability] {
                match self { $(Self::$name => &[$(Capability::$need),*],)* }
            }
        }
    };
}

classes! {
    Kill "kill" Process [] "SIGKILL one node, usually a leader, then restart it";
    KillGroup "kill_group" Process [] "SIGKILL all nodes of one group at once, then restart them";
    KillAll "kill_all" Process [] "SIGKILL all nodes at once, then restart them";
    KillControllers "kill_controllers" Process [] "SIGKILL a quorum of the controller's nodes, then restart them";
    KillAtSyscall "kill_at_syscall" Process [SyscallInjection] "SIGKILL a node just before an fsync, write, rename, unlink or link";
    KillDuringInstall "kill_during_install" Process [] "SIGKILL a node while it installs a snapshot";
    Pause "pause" Process [] "SIGSTOP a node for 0.2 to 10 election timeouts, then SIGCONT";
    RollingRestart "rolling_restart" Process [] "gracefully restart all nodes, one at a time";
    PartitionHalves "partition_halves" Network [] "partition the nodes into two halves";
    PartitionBridge "partition_bridge" Network [] "partition into two halves, with one node that reaches both";
    PartitionRing "partition_ring" Network [] "let each node reach only its two neighbors in a ring";
    PartitionOneWay "partition_one_way" Network [] "block one node's traffic to its peers, or from its peers";
    CutClients "cut_clients" Network [] "partition one node, usually a leader, from the clients";
    CutPeers "cut_peers" Network [] "partition one node from its peers but not from the clients";
    CutLink "cut_link" Network [] "block the link between two nodes, in one direction or both";
    SlowLink "slow_link" Network [] "limit the link from one node to another to 1 Mbit/s";
    WrongMtu "wrong_mtu" Network [NetworkNamespaces, PacketFilters] "drop large packets on one link";
    CutMoveLinks "cut_move_links" Network [] "partition the source of a shard move from its target";
    Reset "reset" Network [] "reset all existing and new TCP connections of one node";
    PacketLoss "packet_loss" Network [NetworkNamespaces, PacketLoss] "drop 10% of the packets on every link";
    Delay "delay" Network [] "delay data by up to 150 ms, which reorders it across connections";
    HalfOpen "half_open" Network [] "silently discard data on one node's connections, leaving them open";
    PowerLoss "power_loss" Disk [LoopDisks] "cut the power of one node, which loses its unsynced data";
    PowerLossAll "power_loss_all" Disk [LoopDisks] "cut the power of all nodes at once";
    FullDisk "full_disk" Disk [LoopDisks] "fill one node's disk";
    IoError "io_error" Disk [SyscallInjection] "fail one node's fsync calls with EIO";
    SlowDisk "slow_disk" Disk [SyscallInjection] "add 100 ms to each fsync of one node";
    HungDisk "hung_disk" Disk [SyscallInjection] "block every fsync of one node";
    HungDataDisk "hung_data_disk" Disk [SyscallInjection] "block the fsyncs of one node's data, but not of its Raft log";
    Corruption "corruption" Disk [] "flip a bit in, or truncate, a file of a stopped node";
    StaleDisk "stale_disk" Disk [] "restart a node from an old copy of its disk (unsafe for Raft, so not in `all`)";
    Wipe "wipe" Disk [] "restart a node with an empty disk";
    ClockSkew "clock_skew" Host [ClockSkew] "shift one node's wall clock by 1 to 60 s";
    StarveCpu "starve_cpu" Host [CpuLimit] "limit one node to 1% of a CPU";
    Overload "overload" Host [] "add 60 clients with no think time, on separate keys";
    LimitMemory "limit_memory" Host [MemoryLimit] "limit one node's new allocations to 256 KiB";
}

impl FaultClass {
    /// Returns whether this fault must run alone and is excluded from `all`.
    ///
    /// A node that restarts from a stale disk has lost votes and acknowledged entries. A quorum can
    /// compensate for that only if all other nodes are healthy. The node then lags until its group elects a
    /// leader or sends it a snapshot.
    pub fn is_exclusive(self) -> bool {
        self == Self::StaleDisk
    }

    /// Returns whether this fault makes one disk or link useless while every node keeps running. Such a fault
    /// runs alone, and every node must serve before it is healed.
    pub fn is_partial(self) -> bool {
        matches!(self, Self::CutLink | Self::SlowLink | Self::WrongMtu | Self::HungDisk | Self::HungDataDisk)
    }

    /// Returns whether this fault takes down at most one node, in a way that its peers notice immediately.
    /// Every group keeps a responsive quorum during such a fault.
    pub fn is_single_node_outage(self) -> bool {
        matches!(self, Self::Kill | Self::KillDuringInstall | Self::RollingRestart | Self::PowerLoss)
    }

    /// Returns the reason why this host cannot inject the fault, or `None` if it can.
    pub fn unsupported_reason(self, capabilities: &HostCapabilities) -> Option<String> {
        self.required_capabilities()
            .iter()
            .find_map(|capability| capabilities.unsupported_reason(*capability))
            .map(str::to_owned)
    }

    /// Injects the fault, holds it for about `hold` and heals it.
    ///
    /// Returns the class that was actually injected (see [`InjectedFault::downgraded_to`]) and the entry for
    /// the history. Returns `None` if the fault does not apply at the moment, for example because another
    /// fault has claimed its node.
    pub(crate) async fn inject(
        self,
        ctx: &RunContext,
        rng: &Rng,
        hold: Duration,
    ) -> Result<Option<(Self, Fault)>> {
        let at_ns = ctx.stopwatch.now_ns();
        let injected = match self.family() {
            FaultFamily::Process => Box::pin(process::inject(self, ctx, rng, hold)).await?,
            FaultFamily::Network => Box::pin(links::inject(self, ctx, rng, hold)).await?,
            FaultFamily::Disk => Box::pin(disk::inject(self, ctx, rng, hold)).await?,
            FaultFamily::Host => Box::pin(host::inject(self, ctx, rng, hold)).await?,
        };
        Ok(injected.map(|InjectedFault { nodes, detail, evidence, downgraded_to }| {
            let class = downgraded_to.unwrap_or(self);
            let until_ns = Some(ctx.stopwatch.now_ns());
            (class, Fault { at_ns, until_ns, kind: class.name().to_owned(), nodes, detail, evidence })
        }))
    }
}

/// The result of injecting a fault.
#[derive(Debug, Default)]
pub(crate) struct InjectedFault {
    /// The affected nodes.
    pub nodes: Vec<u64>,
    /// Human-readable parameters of the fault.
    pub detail: String,
    /// Evidence that the fault took effect. An empty string means that there is none, which fails the run.
    pub evidence: String,
    /// The class to record instead, if the fault only had the effect of a simpler one.
    pub downgraded_to: Option<FaultClass>,
}

impl InjectedFault {
    fn new(
        nodes: impl Into<Vec<u64>>,
        detail: impl Into<String>,
        evidence: impl Into<String>,
    ) -> Option<Self> {
        Some(Self {
            nodes: nodes.into(),
            detail: detail.into(),
            evidence: evidence.into(),
            downgraded_to: None,
        })
    }
}

/// Parses a comma-separated list of faults. Each item is `all`, a fault name, or a prefix of one or more
/// names.
///
/// # Errors
/// Returns a message that lists the valid names if an item matches no fault.
pub fn parse_fault_classes(list: &str) -> Result<Vec<FaultClass>, String> {
    let mut found = Vec::new();
    for name in list.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        let is_match =
            |class: &&FaultClass| if name == "all" { !class.is_exclusive() } else { class.name() == name };
        let mut matched: Vec<FaultClass> = FaultClass::ALL.iter().filter(is_match).copied().collect();
        if matched.is_empty() {
            matched =
                FaultClass::ALL.iter().filter(|class| class.name().starts_with(name)).copied().collect();
        }
        if matched.is_empty() {
            let names: Vec<_> = FaultClass::ALL.iter().map(|class| class.name()).collect();
            return Err(format!("unknown fault {name:?}: expected `all` or any of {}", names.join(", ")));
        }
        found.extend(matched);
    }
    found.sort();
    found.dedup();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_lists_accept_names_prefixes_and_all() {
        assert_eq!(parse_fault_classes("all").expect("all").len(), FaultClass::ALL.len() - 1);
        assert_eq!(parse_fault_classes("stale").expect("a prefix"), [FaultClass::StaleDisk]);
        assert_eq!(
            parse_fault_classes("kill").expect("a name"),
            [FaultClass::Kill],
            "an exact name takes precedence over a prefix"
        );
        assert_eq!(parse_fault_classes("partition").expect("a prefix").len(), 4);
        assert_eq!(
            parse_fault_classes("wipe,kill,wipe").expect("names"),
            [FaultClass::Kill, FaultClass::Wipe]
        );
        assert!(parse_fault_classes("no").is_err());
        assert!(parse_fault_classes("").expect("an empty list").is_empty());
    }
}
