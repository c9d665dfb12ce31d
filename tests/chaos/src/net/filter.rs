//! Packet-level network faults, implemented as iptables rules in the nodes' namespaces.

use anyhow::{Context, Result};

use super::network::Network;
use crate::host::command::run;

/// The action applied to matching packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FilterAction {
    /// Drops every packet.
    Drop,
    /// Drops every packet of more than 1,400 bytes.
    DropLarge,
    /// Rejects every TCP packet with a reset.
    Reset,
    /// Drops each packet with a probability of 10%.
    RandomLoss,
}

impl FilterAction {
    /// Returns the iptables arguments for this action.
    pub fn iptables_args(self) -> &'static [&'static str] {
        match self {
            Self::Drop => &["-j", "DROP"],
            Self::DropLarge => &["-m", "length", "--length", "1401:65535", "-j", "DROP"],
            Self::Reset => &["-p", "tcp", "-j", "REJECT", "--reject-with", "tcp-reset"],
            Self::RandomLoss => {
                &["-m", "statistic", "--mode", "random", "--probability", "0.1", "-j", "DROP"]
            }
        }
    }
}

/// A set of installed iptables rules, one per directed `(from, to)` link.
#[derive(Clone, Debug)]
pub(crate) struct PacketFilter {
    links: Vec<(u64, u64)>,
    action: FilterAction,
}

impl PacketFilter {
    /// Installs the rules. A link is filtered on input at its destination, except that links to clients are
    /// filtered on output at the node, because clients run in the host's namespace.
    pub async fn install(network: &Network, links: Vec<(u64, u64)>, action: FilterAction) -> Result<Self> {
        let filter = Self { links, action };
        filter.apply_rules(network, "-I").await?;
        Ok(filter)
    }

    /// Returns the number of packets that have matched the rules.
    pub async fn matched_packets(&self, network: &Network) -> Result<u64> {
        let mut packets = 0;
        for link in &self.links {
            packets += self.packets(network, *link).await?;
        }
        Ok(packets)
    }

    /// Removes the rules.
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

    /// Returns the `nsenter` argument that selects the namespace, and the iptables rule for the link.
    fn rule(&self, network: &Network, (from, to): (u64, u64)) -> Result<(String, Vec<String>)> {
        let outgoing = to == super::CLIENTS;
        let (node, other) = if outgoing { (from, to) } else { (to, from) };
        let netns = network.netns(node).context("packet filters require network namespaces")?;
        let source =
            network.source_address(other).context("packet filters require network namespaces")?.to_string();
        let (chain, flag) = if outgoing { ("OUTPUT", "-d") } else { ("INPUT", "-s") };
        let mut rule = vec![chain.to_owned(), flag.to_owned(), source];
        rule.extend(self.action.iptables_args().iter().map(|arg| (*arg).to_owned()));
        Ok((format!("--net={}", netns.file().display()), rule))
    }

    async fn packets(&self, network: &Network, link: (u64, u64)) -> Result<u64> {
        let (netns, rule) = self.rule(network, link)?;
        let chain = &rule[0];
        let address = &rule[2];
        let listing = run(&["nsenter", &netns, "iptables", "-w", "-nvxL", chain]).await?;
        let target = if self.action == FilterAction::Reset { "REJECT" } else { "DROP" };
        let rows = listing.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let matching = rows.filter(|row| row.get(2) == Some(&target) && row.contains(&address.as_str()));
        Ok(matching.filter_map(|row| row[0].parse::<u64>().ok()).sum())
    }
}
