//! Packet filters in a node's namespace: links cut below TCP.

use anyhow::{Context, Result};

use super::topology::Network;
use crate::host::command::run;

/// What becomes of packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FilterAction {
    /// They vanish.
    Drop,
    /// They are answered with a reset.
    Reset,
    /// One in ten vanishes, whichever.
    RandomLoss,
}

impl FilterAction {
    /// What iptables calls it.
    pub fn iptables_args(self) -> &'static [&'static str] {
        match self {
            Self::Drop => &["-j", "DROP"],
            Self::Reset => &["-p", "tcp", "-j", "REJECT", "--reject-with", "tcp-reset"],
            Self::RandomLoss => {
                &["-m", "statistic", "--mode", "random", "--probability", "0.1", "-j", "DROP"]
            }
        }
    }
}

/// Filters on directed links, from whom to whom.
#[derive(Clone, Debug)]
pub(crate) struct PacketFilter {
    links: Vec<(u64, u64)>,
    action: FilterAction,
}

impl PacketFilter {
    /// Cuts these links. Those to clients are cut where packets leave the node, since clients live outside.
    pub async fn install(network: &Network, links: Vec<(u64, u64)>, action: FilterAction) -> Result<Self> {
        let filter = Self { links, action };
        filter.apply_rules(network, "-I").await?;
        Ok(filter)
    }

    /// How many packets have met the filters.
    pub async fn matched_packets(&self, network: &Network) -> Result<u64> {
        let mut packets = 0;
        for link in &self.links {
            packets += self.packets(network, *link).await?;
        }
        Ok(packets)
    }

    /// Restores the links.
    pub async fn remove(self, network: &Network) -> Result<()> {
        self.apply_rules(network, "-D").await
    }

    async fn apply_rules(&self, network: &Network, operation: &str) -> Result<()> {
        for link in &self.links {
            let (netns, rule) = self.rule(network, *link)?;
            let mut line: Vec<&str> = vec!["nsenter", &netns, "iptables", "-w", operation];
            line.extend(rule.iter().map(String::as_str));
            run(&line).await?;
        }
        Ok(())
    }

    /// The namespace, as nsenter wants it, and the rule there.
    fn rule(&self, network: &Network, (from, to): (u64, u64)) -> Result<(String, Vec<String>)> {
        let outgoing = to == super::CLIENTS;
        let (node, other) = if outgoing { (from, to) } else { (to, from) };
        let netns = network.netns(node).context("packet filters need namespaces")?;
        let source = network.source_address(other).context("packet filters need namespaces")?.to_string();
        let (chain, flag) = if outgoing { ("OUTPUT", "-d") } else { ("INPUT", "-s") };
        let mut rule = vec![chain.to_owned(), flag.to_owned(), source];
        rule.extend(self.action.iptables_args().iter().map(|arg| (*arg).to_owned()));
        Ok((format!("--net={}", netns.file().display()), rule))
    }

    async fn packets(&self, network: &Network, link: (u64, u64)) -> Result<u64> {
        let (netns, rule) = self.rule(network, link)?;
        let (chain, address) = (&rule[0], &rule[2]);
        let listing = run(&["nsenter", &netns, "iptables", "-w", "-nvxL", chain]).await?;
        let target = if self.action == FilterAction::Reset { "REJECT" } else { "DROP" };
        let rows = listing.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let matching = rows.filter(|row| row.get(2) == Some(&target) && row.contains(&address.as_str()));
        Ok(matching.filter_map(|row| row[0].parse::<u64>().ok()).sum())
    }
}
