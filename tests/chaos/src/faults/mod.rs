//! The faults: what each does to real processes, their disks and the network between them.
//!
//! A fault strikes, is held for a while, and is healed by the same function ([`Class::inject`]), which gives what showed that it
//! really fired. Several strike at a time, each of another family. None goes beyond what must be survived: of disks that
//! lose what was synced, never more than one until it is rebuilt.

mod corruption;
mod crash_points;
mod disk;
mod host;
mod links;
mod process;
mod trace;

use std::time::Duration;

use anyhow::Result;
use flotilla_checker::history::Fault;
use flotilla_env::Rng;

use crate::host::capabilities::{Capability, HostCapabilities};
use crate::run::context::RunContext;

/// Kinds of faults that do not strike at the same time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultFamily {
    /// Processes die or stop.
    Process,
    /// Links between nodes and clients.
    Network,
    /// Disks.
    Disk,
    /// What a process gets of its machine.
    Host,
}

macro_rules! classes {
    ($($name:ident $text:literal $family:ident [$($need:ident),*] $about:literal;)*) => {
        /// A class of faults.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum FaultClass {
            $(#[doc = $about] $name,)*
        }

        impl FaultClass {
            /// Every class.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Its name, as it is typed and recorded.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// What it does, in a line.
            pub fn description(self) -> &'static str {
                match self { $(Self::$name => $about,)* }
            }

            /// What it does not strike together with.
            pub fn family(self) -> FaultFamily {
                match self { $(Self::$name => FaultFamily::$family,)* }
            }

            /// What it needs of the machine.
            pub fn required_capabilities(self) -> &'static [Capability] {
                match self { $(Self::$name => &[$(Capability::$need),*],)* }
            }
        }
    };
}

classes! {
    Kill "kill" Process [] "SIGKILL of one node, mostly one that leads, and its restart";
    KillGroup "kill_group" Process [] "SIGKILL of all nodes of a group at once, and their restart";
    KillAll "kill_all" Process [] "SIGKILL of every node at once, and their restart";
    KillControllers "kill_controllers" Process [] "SIGKILL of a majority of the controller's nodes";
    KillAtSyscall "kill_at_call" Process [SyscallInjection] "SIGKILL of a node right before it syncs, writes, renames, removes or links a file";
    KillDuringInstall "kill_install" Process [] "SIGKILL of a node while it installs the snapshot that it needs after a long absence";
    Pause "pause" Process [] "SIGSTOP of a node for 0.2 to 10 election timeouts, then SIGCONT";
    RollingRestart "rolling_restart" Process [] "polite stop and restart of every node, one after the other";
    PartitionHalves "partition_halves" Network [] "the nodes in two halves that do not hear each other";
    PartitionBridge "partition_bridge" Network [] "two halves that only one node hears both of";
    PartitionRing "partition_ring" Network [] "each node hears its two neighbours only";
    PartitionOneWay "partition_one_way" Network [] "one node is heard and does not hear, or the reverse";
    CutClients "cut_clients" Network [] "clients and a node that leads do not hear each other";
    CutPeers "cut_peers" Network [] "a node hears clients and no other node";
    CutMoveLinks "cut_movers" Network [] "source and target of a move do not hear each other";
    Reset "reset" Network [] "connections of a node are reset, new ones too";
    PacketLoss "loss" Network [NetworkNamespaces, PacketLoss] "one packet in ten is lost, on every link";
    Delay "delay" Network [] "every piece is late by up to 150 ms, and connections overtake each other";
    HalfOpen "half_open" Network [] "connections of a node whose far end has gone without a word";
    PowerLoss "power_loss" Disk [LoopDisks] "the power of one node goes: what was not synced is gone";
    PowerLossAll "power_loss_all" Disk [LoopDisks] "the power of all nodes goes at once";
    FullDisk "full_disk" Disk [LoopDisks] "a node's disk is full";
    IoError "io_error" Disk [SyscallInjection] "syncs of a node fail with EIO";
    SlowDisk "slow_disk" Disk [SyscallInjection] "each sync of a node takes 100 ms longer";
    Corruption "rot" Disk [] "a file of a node is flipped or cut short while it is down";
    StaleDisk "old_copy" Disk [] "a node comes back with an old copy of its disk (not part of all: Raft promises nothing then)";
    Wipe "wipe" Disk [] "a node comes back with an empty disk";
    ClockSkew "clock" Host [ClockSkew] "a node's clock is off by seconds";
    StarveCpu "starve_cpu" Host [CpuLimit] "a node gets a hundredth of a CPU";
    Overload "overload" Host [] "sixty more clients that never rest, on keys of their own";
    LimitMemory "limit_memory" Host [MemoryLimit] "a node may allocate next to nothing more";
}

impl FaultClass {
    /// Whether nothing else may strike at the same time, and it must be asked for by name: a node that forgets what it has
    /// promised is more than a majority can make up for, unless all others are well. It stays behind until its group elects
    /// a leader or sends it a snapshot.
    pub fn is_exclusive(self) -> bool {
        self == Self::StaleDisk
    }

    /// Whether one node is gone at most, and everybody hears of it at once: every group has a quick majority all the while.
    pub fn is_mild(self) -> bool {
        matches!(self, Self::Kill | Self::KillDuringInstall | Self::RollingRestart | Self::PowerLoss)
    }

    /// Why this machine cannot do it; none: it can.
    pub fn unsupported_reason(self, capabilities: &HostCapabilities) -> Option<String> {
        self.required_capabilities()
            .iter()
            .find_map(|capability| capabilities.unsupported_reason(*capability))
            .map(str::to_owned)
    }

    /// Strikes, holds for so long, heals; gives what it came to, with its class. None: it makes no sense as things are now.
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
            let (class, until_ns) = (downgraded_to.unwrap_or(self), Some(ctx.stopwatch.now_ns()));
            (class, Fault { at_ns, until_ns, kind: class.name().to_owned(), nodes, detail, evidence })
        }))
    }
}

/// What a fault did.
#[derive(Debug, Default)]
pub(crate) struct InjectedFault {
    /// Whom it acted on.
    pub nodes: Vec<u64>,
    /// More, for people.
    pub detail: String,
    /// What showed that it fired; empty: nothing did.
    pub evidence: String,
    /// It came to no more than this class does.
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

/// The classes that a list of names means: `all`, whole names, or what several begin with.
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
            return Err(format!(
                "there is no fault {name:?}: it must be all, or some of {}",
                names.join(", ")
            ));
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
        assert_eq!(parse_fault_classes("old").expect("a beginning"), [FaultClass::StaleDisk]);
        assert_eq!(parse_fault_classes("kill").expect("a name"), [FaultClass::Kill], "a whole name wins");
        assert_eq!(parse_fault_classes("partition").expect("a beginning").len(), 4);
        assert_eq!(
            parse_fault_classes("wipe,kill,wipe").expect("names"),
            [FaultClass::Kill, FaultClass::Wipe]
        );
        assert!(parse_fault_classes("no").is_err());
        assert!(parse_fault_classes("").expect("none").is_empty());
    }
}
