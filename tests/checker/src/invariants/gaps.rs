//! I8: shards that do not move show no gap above a bound.
//!
//! A gap is a time in which somebody waited for a shard and nobody was answered (the report's outages). It counts only as far as
//! nothing excuses it: no fault was there or had just ended, and as far as the views tell nothing stirred about the shard:
//! the same group served it in the same life, under the same leader in the same term, not frozen. Other shards may come and go
//! meanwhile. What stirs while a gap lasts excuses the rest of it, not the time before.
//!
//! Time in which nobody asked is no part of a gap: a call that was refused at once, as in a short freeze, begins none that lasts until
//! somebody happens to come again.
//!
//! What it does not check: shards that move, or whose group elects (the report's table shows those gaps); runs whose trouble is
//! no fault of the record, such as a network that is always bad: whoever calls must leave these out. Between two views of the
//! record something may stir and rest again unseen, and then a gap is called one that was not.

use std::collections::BTreeMap;

use crate::history::{Line, Outcome, ReplicaView, View, Violation};
use crate::report::gathered::Gathered;
use crate::report::outage::{Outage, blame, outages};

/// What is seen in two views has stirred in between, and a view may be a moment older than its stamp.
const SLACK_NS: u64 = 500_000_000;

/// Whoever was refused and comes again so soon has waited all the while.
const RETRY_NS: u64 = 300_000_000;

/// From when until when something excuses a gap that is there.
type Excuse = (u64, u64);

/// A gap that nothing excuses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    shard: u32,
    outage: Outage,
    /// For how long somebody waited in it without a pause.
    waited_ns: u64,
}

/// The gaps in which somebody waited for longer than this.
pub fn find(lines: &[Line], above_ns: u64) -> Vec<Gap> {
    let all = Gathered::new(lines);
    let unrest = unrest(&all.views);
    let faults: Vec<Excuse> = all.faults.iter().map(|fault| blame(fault)).collect();
    let is_long = |outage: &Outage| outage.length() > above_ns;
    let mut found = Vec::new();
    for (shard, outages) in outages(&all) {
        let stirred = unrest.get(&shard).map_or(&[][..], Vec::as_slice);
        let long = outages.into_iter().filter(is_long);
        let guilty = long.map(|outage| unexcused(outage, stirred.iter().chain(&faults))).filter(is_long);
        let gaps = guilty.map(|outage| Gap { shard, outage, waited_ns: waited_ns(&all, shard, outage) });
        found.extend(gaps.filter(|gap| gap.waited_ns > above_ns));
    }
    found
}

impl Gap {
    /// What is wrong with it, if somebody waited for longer than this.
    pub fn violation(&self, bound_ns: u64) -> Option<Violation> {
        let ms = |ns: u64| ns / 1_000_000;
        let Self { shard, outage, waited_ns } = *self;
        let what = format!(
            "shard {shard}, which did not move, answered nobody for {} ms (from {} to {} ms), more than {}",
            ms(outage.length()),
            ms(outage.from),
            ms(outage.to),
            ms(bound_ns)
        );
        let violation = Violation { at_ns: outage.to, by: "I8".to_owned(), what, key: None };
        (waited_ns > bound_ns).then_some(violation)
    }
}

/// For how long somebody waited without a pause during an outage. When those of unknown outcome gave up is not known: they do not count,
/// and those that came after them do.
fn waited_ns(all: &Gathered<'_>, shard: u32, outage: Outage) -> u64 {
    let own = all.operations.iter().filter(|operation| all.shard_of(&operation.key) == shard);
    let known = own.filter(|operation| !matches!(operation.outcome, Outcome::Unknown { .. }));
    let mut waits: Vec<(u64, u64)> = known
        .filter_map(|operation| {
            let to = operation.returned_ns?.min(outage.to);
            Some((operation.called_ns.max(outage.from), to))
        })
        .filter(|(from, to)| from < to)
        .collect();
    waits.sort_unstable();
    let (mut longest, mut span) = (0, (0, 0));
    for (from, to) in waits {
        span = if from <= span.1 + RETRY_NS && span.1 > 0 { (span.0, span.1.max(to)) } else { (from, to) };
        longest = longest.max(span.1 - span.0);
    }
    longest
}

/// An outage up to the first excuse. Nothing is left of it if there was one when it began.
fn unexcused<'a>(outage: Outage, excuses: impl Iterator<Item = &'a Excuse>) -> Outage {
    let ahead = excuses.filter(|(_, until)| *until >= outage.from).map(|(since, _)| *since);
    let to = ahead.min().unwrap_or(outage.to).clamp(outage.from, outage.to);
    Outage { to, ..outage }
}

/// Who serves a shard, as its leader says: node, group, incarnation and term; none: it does not rest.
type Rest = Option<(u64, u64, u64, u64)>;

/// When something stirred about each shard: between two views that differ, and at each that says so itself.
fn unrest(views: &[&View]) -> BTreeMap<u32, Vec<Excuse>> {
    let mut last: BTreeMap<u32, (u64, Rest)> = BTreeMap::new();
    let mut found: BTreeMap<u32, Vec<Excuse>> = BTreeMap::new();
    let around = |since: u64, until: u64| (since.saturating_sub(SLACK_NS), until.saturating_add(SLACK_NS));
    for view in views {
        let leaders = view.replicas.iter().flatten().filter(|replica| replica.role == "leader");
        for (shard, rest) in leaders.flat_map(|leader| rests(view.node, leader)) {
            let before = last.insert(shard, (view.at_ns, rest));
            let since = before.map_or(0, |(at_ns, _)| at_ns);
            if rest.is_none() || before.is_none_or(|(_, before)| before != rest) {
                found.entry(shard).or_default().push(around(since, view.at_ns));
            }
        }
    }
    // Before the first view of a shard, and after its last one, nothing is known.
    for (shard, (at_ns, _)) in last {
        found.entry(shard).or_default().push(around(at_ns, u64::MAX));
    }
    found
}

fn rests(node: u64, leader: &ReplicaView) -> impl Iterator<Item = (u32, Rest)> + '_ {
    let frozen = !leader.freezes.is_empty();
    leader.shards.iter().map(move |shard| {
        let serving = matches!(&shard.phase[..], "serving" | "gcing") && !frozen;
        let who = (node, leader.gid, leader.incarnation, leader.term);
        (shard.shard, serving.then_some(who))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, Answer, Fault, Operation, Run, ShardView};

    const SECOND: u64 = 1_000_000_000;

    fn get(called: u64, returned: u64) -> Line {
        let [called_ns, returned_ns] = [called, returned].map(|ms| ms * 1_000_000);
        Line::Op(Operation {
            client: 1,
            key: "k".into(),
            action: Action::Get,
            called_ns,
            returned_ns: Some(returned_ns),
            outcome: Outcome::Ok(Answer::default()),
        })
    }

    fn view(second: u64, term: u64, phase: &str) -> Line {
        let shard = ShardView { phase: phase.to_owned(), config: 1, ..ShardView::default() };
        let role = "leader".to_owned();
        let replica =
            ReplicaView { gid: 1, member: 1, term, role, shards: vec![shard], ..ReplicaView::default() };
        Line::View(View { at_ns: second * SECOND, node: 1, replicas: Some(vec![replica]) })
    }

    fn run(more: Vec<Line>) -> Vec<Line> {
        let mut run = Run::default();
        run.choices.insert("shards".to_owned(), "1".to_owned());
        [vec![Line::Run(run), get(10_000, 10_010), get(20_000, 23_000)], more].concat()
    }

    fn check(lines: &[Line], bound_ns: u64) -> Vec<Violation> {
        find(lines, bound_ns).iter().filter_map(|gap| gap.violation(bound_ns)).collect()
    }

    fn quiet() -> Vec<Line> {
        (0..40).map(|second| view(second, 1, "serving")).collect()
    }

    #[test]
    fn a_gap_of_a_shard_at_rest_is_found() {
        let found = check(&run(quiet()), SECOND);
        assert!(matches!(&found[..], [one] if one.by == "I8" && one.what.contains("3000 ms")), "{found:?}");
        assert_eq!(check(&run(quiet()), 4 * SECOND), []);
        let gaps = find(&run(quiet()), SECOND);
        assert_eq!((gaps.len(), gaps[0].violation(4 * SECOND)), (1, None), "found, and not too long");
    }

    fn refused(called: u64) -> Line {
        let Line::Op(operation) = get(called, called + 2) else { unreachable!() };
        Line::Op(Operation { outcome: Outcome::Fail { why: "frozen".into() }, ..operation })
    }

    #[test]
    fn time_in_which_nobody_asks_is_no_gap() {
        let once = [quiet(), vec![refused(30_000), get(34_000, 34_010)]].concat();
        assert_eq!(check(&run(once), 3 * SECOND + SECOND / 2), []);
        let again = (0..20).map(|turn| refused(30_000 + turn * 200)).chain([get(34_000, 34_010)]);
        let again = [quiet(), again.collect()].concat();
        assert_eq!(check(&run(again), 3 * SECOND + SECOND / 2).len(), 1);
    }

    fn fault(from: u64, to: u64) -> Line {
        let [kind, detail, evidence] = ["pause", "", ""].map(str::to_owned);
        let (at_ns, until_ns) = (from * SECOND, Some(to * SECOND));
        Line::Fault(Fault { at_ns, until_ns, kind, nodes: vec![1], detail, evidence })
    }

    #[test]
    fn a_fault_an_election_or_a_move_excuses_it() {
        let faulty = [quiet(), vec![fault(19, 21)]].concat();
        let mut elected = quiet();
        elected[21] = view(21, 2, "serving");
        let mut moved = quiet();
        moved[21] = view(21, 1, "be_pulling");
        for excuse in [faulty, elected, moved] {
            assert_eq!(check(&run(excuse), SECOND), []);
        }
    }

    #[test]
    fn what_stirs_elsewhen_excuses_nothing() {
        let mut elected = quiet();
        for (second, line) in elected.iter_mut().enumerate().skip(30) {
            *line = view(second as u64, 2, "serving");
        }
        assert_eq!(check(&run(elected), SECOND).len(), 1);
    }

    #[test]
    fn a_configuration_that_moves_other_shards_excuses_nothing() {
        let mut adopted = quiet();
        for line in adopted.iter_mut().skip(21) {
            let Line::View(View { replicas: Some(replicas), .. }) = line else { unreachable!() };
            replicas[0].shards[0].config = 2;
        }
        assert_eq!(check(&run(adopted), SECOND).len(), 1);
    }

    #[test]
    fn the_time_before_a_fault_counts() {
        let late = || run([quiet(), vec![get(30_000, 38_000), fault(36, 37)]].concat());
        assert_eq!(check(&late(), 5 * SECOND).len(), 1, "six seconds before it");
        assert_eq!(check(&late(), 7 * SECOND), []);
    }
}
