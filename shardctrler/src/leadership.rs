//! Who should lead: leaders spread evenly over the nodes, by count first, then by load.
//!
//! Each transfer lowers, strictly, first the sum of the squares of the nodes' counts and then, at equal counts, the greater load of its
//! two nodes by a good part; where no single one does, two leaders may do so by changing places. So for counts and loads that stand still it ends, and none is taken back.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{Directory, GroupRecord, GroupState};

/// Who leads a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Led {
    /// The node.
    pub node: u64,
    /// What leading it costs, in any unit; none: not known yet. Its node is then not compared with others by load.
    pub load: Option<u64>,
}

/// One group's leader goes elsewhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    /// The group.
    pub gid: u64,
    /// The node that leads.
    pub from: u64,
    /// The node that is to lead.
    pub to: u64,
}

/// What part of a node's load a transfer must gain to be worth it: one in so many.
const GAIN: u64 = 8;

/// At most `most` transfers that make leaders more even, the best first, each of another group: they may be made at once.
/// `fit` says whether a node could lead a group now: it is alive and its replica has caught up. `held` groups stay where they are, unless
/// their node is drained.
pub fn spread(
    directory: &Directory,
    led: &BTreeMap<u64, Led>,
    held: &BTreeSet<u64>,
    fit: impl Fn(&GroupRecord, u64) -> bool,
    most: usize,
) -> Vec<Transfer> {
    let mut balance = Balance { directory, led: led.clone(), held, fit };
    let mut transfers: Vec<Transfer> = Vec::new();
    while transfers.len() < most
        && let Some(next) = balance.next().filter(|next| transfers.len() + next.len() <= most)
        && next.iter().all(|one| transfers.iter().all(|earlier| earlier.gid != one.gid))
    {
        for transfer in next {
            balance.led.entry(transfer.gid).and_modify(|led| led.node = transfer.to);
            transfers.push(transfer);
        }
    }
    transfers
}

struct Balance<'a, F> {
    directory: &'a Directory,
    led: BTreeMap<u64, Led>,
    held: &'a BTreeSet<u64>,
    fit: F,
}

impl<F: Fn(&GroupRecord, u64) -> bool> Balance<'_, F> {
    /// One transfer, or two that are an exchange.
    fn next(&self) -> Option<Vec<Transfer>> {
        let sums = self.sums();
        let options: Vec<_> = self.options().collect();
        let away = options.iter().filter(|(transfer, _)| self.is_drained(transfer.from));
        let away = away.min_by_key(|(transfer, _)| (sums.of(transfer.to), transfer.gid, transfer.to));
        let free = || options.iter().filter(|(transfer, _)| !self.held.contains(&transfer.gid));
        let by_count = || {
            let gain = |transfer: &Transfer| sums.of(transfer.from).0.saturating_sub(sums.of(transfer.to).0);
            let worth = free().filter(|(transfer, _)| gain(transfer) >= 2);
            worth.max_by_key(|(transfer, load)| {
                let after = sums.of(transfer.to).1.saturating_add(load.saturating_mul(2));
                let after = sums.of(transfer.from).1.abs_diff(after);
                (gain(transfer), std::cmp::Reverse((after, transfer.gid, transfer.to)))
            })
        };
        let unclear: BTreeSet<u64> =
            self.led.values().filter(|led| led.load.is_none()).map(|led| led.node).collect();
        let clear = || free().filter(|(one, _)| !unclear.contains(&one.from) && !unclear.contains(&one.to));
        let by_load = || {
            let as_even = |transfer: &Transfer| sums.of(transfer.from).0 == sums.of(transfer.to).0 + 1;
            let worth =
                clear().filter(|(transfer, load)| as_even(transfer) && sums.is_lighter(transfer, *load));
            worth.min_by_key(|(transfer, load)| (sums.peak(transfer, *load), transfer.gid, transfer.to))
        };
        let single = away.or_else(by_count).or_else(by_load).map(|(transfer, _)| vec![*transfer]);
        single.or_else(|| sums.exchange(clear()).map(Vec::from))
    }

    /// Every transfer there could be, with the group's load.
    fn options(&self) -> impl Iterator<Item = (Transfer, u64)> {
        let groups = self.directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
        groups.filter_map(|group| Some((group, *self.led.get(&group.gid)?))).flat_map(move |(group, led)| {
            let nodes = group.replicas.iter().map(|replica| replica.node);
            let fit = nodes
                .filter(move |node| *node != led.node && !self.is_drained(*node) && (self.fit)(group, *node));
            let load = led.load.unwrap_or_default();
            fit.map(move |to| (Transfer { gid: group.gid, from: led.node, to }, load))
        })
    }

    fn is_drained(&self, node: u64) -> bool {
        self.directory.node(node).is_some_and(|record| record.drained)
    }

    fn sums(&self) -> Sums {
        let mut sums = BTreeMap::new();
        for led in self.led.values() {
            let sum: &mut (u64, u64) = sums.entry(led.node).or_default();
            *sum = (sum.0 + 1, sum.1.saturating_add(led.load.unwrap_or_default()));
        }
        Sums(sums)
    }
}

/// How many groups each node leads, and what that costs it.
struct Sums(BTreeMap<u64, (u64, u64)>);

impl Sums {
    fn of(&self, node: u64) -> (u64, u64) {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// The load of the heavier one of the two nodes after a transfer.
    fn peak(&self, transfer: &Transfer, load: u64) -> u64 {
        let (from, to) = (self.of(transfer.from).1, self.of(transfer.to).1);
        from.saturating_sub(load).max(to.saturating_add(load))
    }

    /// Whether so much load on a transfer's way takes a good part off the heavier node.
    fn is_lighter(&self, transfer: &Transfer, load: u64) -> bool {
        let from = self.of(transfer.from).1;
        self.peak(transfer, load).saturating_add(from / GAIN) < from
    }

    /// The best two of these transfers, with their loads, that go opposite ways and are worth it together.
    fn exchange<'o>(&self, options: impl Iterator<Item = &'o (Transfer, u64)>) -> Option<[Transfer; 2]> {
        let mut ways: BTreeMap<(u64, u64), Vec<(Transfer, u64)>> = BTreeMap::new();
        options.for_each(|option| ways.entry((option.0.from, option.0.to)).or_default().push(*option));
        let pairs = ways.values().flatten().flat_map(|(there, heavy)| {
            let back = ways.get(&(there.to, there.from)).into_iter().flatten();
            back.map(|(back, light)| ([*there, *back], heavy.saturating_sub(*light)))
        });
        let worth = pairs.filter(|([there, _], load)| self.is_lighter(there, *load));
        let best = worth.min_by_key(|([there, back], load)| (self.peak(there, *load), there.gid, back.gid));
        best.map(|(pair, _)| pair)
    }
}
