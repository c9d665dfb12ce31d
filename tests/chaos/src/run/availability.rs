//! Measures throughput and outages, and checks the `availability` invariant: a shard that is not moving,
//! electing a leader or near a fault must not have a long outage.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use flotilla_checker::history::{Fault, HistoryLine, Operation, Violation};
use flotilla_checker::invariants::availability::{self, Exemptions};
use flotilla_types::shard_of_key;

use crate::faults::FaultClass;

const SECOND: u64 = 1_000_000_000;
/// How long the effects of a fault may last after it is healed.
const FAULT_GRACE_NS: u64 = 3 * SECOND;

/// How long the workload runs before the first fault, to measure the baseline throughput. Later in the run,
/// faults are almost always active.
pub(crate) const BASELINE_DURATION: Duration = Duration::from_secs(4);
/// The number of whole seconds required for a baseline. [`BASELINE_DURATION`] always contains at least this
/// many.
const BASELINE_SECONDS_MIN: u64 = 3;

/// The factor by which the minimum throughput is lowered while a single node is down. Closed-loop clients
/// soon all wait for the group that is electing a leader, and the node's restart competes for CPU.
const ONE_NODE_DOWN_SLOWDOWN_MAX: f64 = 2.0;
/// The total time with a single node down that is required to report a rate, so that one election cannot
/// dominate it.
const ONE_NODE_DOWN_SAMPLE_NS_MIN: u64 = 20 * SECOND;

/// The factor by which the minimum throughput is lowered for the run as a whole. A run that repeatedly kills
/// all nodes only just exceeds the lowered minimum.
const OVERALL_SLOWDOWN_MAX: f64 = 4.0;

/// The longest allowed outage of a stable shard, when no fault is active or ended within [`FAULT_GRACE_NS`].
///
/// Moves, freezes and elections are exempt, so the shard has the same leader throughout such an outage. A
/// leader that was unresponsive for longer than this limit should have been replaced. The simulation allows
/// three maximum election timeouts plus two client backoffs for that, which is 3 s with the settings used
/// here. The extra second allows for two CPUs that run all nodes and clients.
///
/// The limit must stay below the clients' request timeout, because the history shows that a client was
/// waiting only until its request timed out.
const OUTAGE_NS_MAX: u64 = 4 * SECOND;

/// Throughput and outage statistics of a run.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct AvailabilityStats {
    /// The number of acknowledged operations.
    pub acked: u64,
    /// Acknowledged operations per second, from the first one until all faults were healed.
    pub per_second: f64,
    /// The rate before the first fault. `None` if that period was too short.
    pub baseline_per_second: Option<f64>,
    /// The rate while a single node was down and no other fault was active. `None` if the total of those
    /// periods was too short.
    pub one_node_down_per_second: Option<f64>,
    /// For each fault name, the number of injections and the longest time without an acknowledged operation,
    /// in milliseconds.
    pub longest_outage_ms: BTreeMap<String, (u64, u64)>,
}

impl AvailabilityStats {
    /// Returns a message for each phase in which the throughput was below its share of `throughput_min`.
    pub(crate) fn throughput_shortfalls(&self, throughput_min: f64) -> Vec<String> {
        let overall = (self.per_second, throughput_min / OVERALL_SLOWDOWN_MAX, "over the whole run");
        let baseline = self.baseline_per_second.map(|rate| (rate, throughput_min, "before the first fault"));
        let one_node_down = self
            .one_node_down_per_second
            .map(|rate| (rate, throughput_min / ONE_NODE_DOWN_SLOWDOWN_MAX, "with one node down"));
        let below = baseline
            .into_iter()
            .chain(one_node_down)
            .chain([overall])
            .filter(|(rate, throughput_min, _)| rate < throughput_min);
        below
            .map(|(rate, throughput_min, when)| {
                format!("{rate:.0} operations/s {when}, expected at least {throughput_min:.0}")
            })
            .collect()
    }
}

/// Computes the statistics up to `until_ns`. `acks` holds the completion times of the acknowledged
/// operations.
pub(crate) fn measure(lines: &[HistoryLine], mut acks: Vec<u64>, until_ns: u64) -> AvailabilityStats {
    acks.retain(|at| *at <= until_ns);
    acks.sort_unstable();
    let faults: Vec<&Fault> = lines
        .iter()
        .filter_map(|line| match line {
            HistoryLine::Fault(fault) => Some(fault),
            _ => None,
        })
        .collect();
    let (Some(first), Some(last)) = (acks.first(), acks.last()) else { return AvailabilityStats::default() };
    let mut stats = AvailabilityStats { acked: acks.len() as u64, ..AvailabilityStats::default() };
    stats.per_second = stats.acked as f64 / ((until_ns - first).max(1) as f64 / SECOND as f64);
    stats.baseline_per_second = baseline_rate(&acks, &faults);
    stats.one_node_down_per_second = one_node_down_rate(&acks, &faults);
    for fault in &faults {
        let healed = fault.until_ns.unwrap_or(*last);
        // An outage that begins after the healing may be the next fault's.
        let is_followed =
            faults.iter().any(|next| (healed + 1..healed + FAULT_GRACE_NS).contains(&next.at_ns));
        let end = if is_followed { healed } else { healed + FAULT_GRACE_NS };
        let outage_ms = longest_outage(&acks, fault.at_ns, end.min(until_ns)) / 1_000_000;
        let entry = stats.longest_outage_ms.entry(fault.kind.clone()).or_default();
        *entry = (entry.0 + 1, entry.1.max(outage_ms));
    }
    stats
}

/// Returns the history lines that can explain an outage. Each fault is extended by [`FAULT_GRACE_NS`],
/// because real processes recover more slowly than simulated ones.
pub(crate) fn context_lines(lines: &[HistoryLine]) -> Vec<HistoryLine> {
    let extend =
        |fault: &Fault| Fault { until_ns: fault.until_ns.map(|end| end + FAULT_GRACE_NS), ..fault.clone() };
    let relevant = lines.iter().filter_map(|line| match line {
        HistoryLine::Fault(fault) => Some(HistoryLine::Fault(extend(fault))),
        HistoryLine::Run(_) | HistoryLine::View(_) => Some(line.clone()),
        _ => None,
    });
    relevant.collect()
}

/// The shards of each request as a bit set, by its call time, which all its operations share. A run has fewer
/// than 64 shards.
#[derive(Default)]
pub(crate) struct RequestShards(HashMap<u64, u64>);

impl RequestShards {
    pub fn observe(&mut self, operation: &Operation, shards: u32) {
        let shard = shard_of_key(operation.key.bytes(), shards).get();
        *self.0.entry(operation.called_ns).or_default() |= 1_u64 << shard;
    }

    /// Keeps only the replies of the requests that span shards of which `context` exempts one. Such a Redis
    /// pipeline or scan waits for that shard, so its duration says nothing about the others.
    pub fn without_exempt_waits(
        &self,
        context: &[HistoryLine],
        mut history: Vec<Operation>,
    ) -> Vec<Operation> {
        let exemptions = Exemptions::new(context);
        for operation in &mut history {
            let Some(returned_ns) = operation.returned_ns else { continue };
            let bits = self.0[&operation.called_ns];
            let mut shards = (0..u64::BITS).filter(|shard| bits & (1_u64 << *shard) != 0);
            if bits.count_ones() > 1
                && shards.any(|shard| exemptions.overlaps(shard, operation.called_ns, returned_ns))
            {
                operation.called_ns = returned_ns;
            }
        }
        history
    }
}

/// Returns a violation for each outage in `history` that exceeds [`OUTAGE_NS_MAX`] and that `context` does
/// not explain.
pub(crate) fn unexplained_outages(context: &mut Vec<HistoryLine>, history: Vec<Operation>) -> Vec<Violation> {
    let before = context.len();
    context.extend(history.into_iter().map(HistoryLine::Op));
    let found = availability::find(context, OUTAGE_NS_MAX);
    context.truncate(before);
    found.iter().filter_map(|gap| gap.violation(OUTAGE_NS_MAX)).collect()
}

/// Returns the throughput over the whole seconds before the first fault. Later fault-free periods are not
/// used, because the cluster is usually still recovering during them.
fn baseline_rate(acks: &[u64], faults: &[&Fault]) -> Option<f64> {
    let fault = faults.iter().map(|fault| fault.at_ns).min().unwrap_or(u64::MAX);
    let from = acks.first()? / SECOND + 1;
    let to = fault.min(*acks.last()?) / SECOND;
    let seconds = to.saturating_sub(from);
    let within = acks.iter().filter(|ack| (from..to).contains(&(*ack / SECOND))).count();
    (seconds >= BASELINE_SECONDS_MIN).then(|| within as f64 / seconds as f64)
}

/// Returns the throughput during single-node outages that overlapped no other fault.
fn one_node_down_rate(acks: &[u64], faults: &[&Fault]) -> Option<f64> {
    let is_single_node = |kind: &str| {
        FaultClass::ALL.iter().any(|class| class.is_single_node_outage() && class.name() == kind)
    };
    let span = |fault: &&Fault| Some((fault.at_ns, fault.until_ns?, is_single_node(&fault.kind)));
    let spans: Vec<(u64, u64, bool)> = faults.iter().filter_map(span).collect();
    let is_alone = |at: usize| {
        let (from, to, _) = spans[at];
        // The cluster recovers quickly from a single-node outage, so it gets no grace period.
        let effective_end =
            |end: u64, single_node: bool| if single_node { end } else { end + FAULT_GRACE_NS };
        let mut others = spans.iter().enumerate().filter(|(other, _)| *other != at);
        others.all(|(_, (start, end, single_node))| *start >= to || effective_end(*end, *single_node) <= from)
    };
    let alone = (0..spans.len()).filter(|at| spans[*at].2 && is_alone(*at)).map(|at| spans[at]);
    let before = |at: u64| acks.partition_point(|ack| *ack < at);
    let mut time = 0;
    let mut within = 0;
    for (from, to, _) in alone {
        time += to - from;
        within += before(to) - before(from);
    }
    (time >= ONE_NODE_DOWN_SAMPLE_NS_MIN).then(|| within as f64 / (time as f64 / SECOND as f64))
}

/// Returns the longest gap between acknowledgements that overlaps `from..to`.
fn longest_outage(acks: &[u64], from: u64, to: u64) -> u64 {
    let start = acks.partition_point(|ack| *ack < from).saturating_sub(1);
    let mut longest = 0;
    let mut before = acks.get(start).copied().unwrap_or(from).min(from);
    for ack in &acks[start.min(acks.len())..] {
        longest = longest.max(ack.saturating_sub(before));
        before = *ack;
        if before > to {
            return longest;
        }
    }
    longest.max(to.saturating_sub(before))
}

#[cfg(test)]
mod tests {
    use flotilla_checker::history::{Action, NodeView, OpOutcome, OpReply, ReplicaView, ShardView};

    use super::*;

    #[test]
    fn request_across_shards_is_exempt_only_while_one_of_them_moves() {
        let outages = |used: &[u32], called: u64| {
            let view = |second: u64| {
                let shard = |shard: u32| {
                    let phase = if shard == 2 && (19..27).contains(&second) { "pulling" } else { "serving" };
                    ShardView { shard, phase: phase.to_owned(), ..ShardView::default() }
                };
                let shards = (0..3).map(shard).collect();
                let leader =
                    ReplicaView { gid: 1, role: "leader".to_owned(), shards, ..ReplicaView::default() };
                HistoryLine::View(NodeView { at_ns: second * SECOND, node: 1, replicas: Some(vec![leader]) })
            };
            let get_from = |shard: &u32| {
                let mut keys = (0..1000).map(|number| format!("k{number}"));
                let key = keys.find(|key| shard_of_key(key.as_bytes(), 3).get() == *shard).unwrap();
                Operation { key: key.into(), ..get(called * SECOND, (called + 5) * SECOND) }
            };
            let mut context: Vec<HistoryLine> = (0..40).map(view).collect();
            let history: Vec<Operation> = used.iter().map(get_from).collect();
            let mut requests = RequestShards::default();
            history.iter().for_each(|operation| requests.observe(operation, 3));
            let history = requests.without_exempt_waits(&context, history);
            unexplained_outages(&mut context, history).len()
        };
        assert_eq!(outages(&[0, 2], 21), 0);
        assert_eq!(outages(&[0], 21), 1);
        assert_eq!(outages(&[0, 1], 21), 2);
        assert_eq!(outages(&[0, 2], 10), 2);
        assert_eq!(outages(&[0, 2], 30), 2);
    }

    #[test]
    fn finds_longest_outage() {
        let acks = [1, 2, 10, 11, 30];
        assert_eq!(longest_outage(&acks, 3, 9), 8);
        assert_eq!(longest_outage(&acks, 9, 12), 19);
        assert_eq!(longest_outage(&acks, 31, 50), 20);
        assert_eq!(longest_outage(&[], 5, 9), 4);
    }

    #[test]
    fn outage_is_not_charged_to_the_previous_fault() {
        let fault = |kind: &str, from: u64, to: u64| {
            HistoryLine::Fault(Fault {
                at_ns: from * SECOND,
                until_ns: Some(to * SECOND),
                kind: kind.to_owned(),
                nodes: Vec::new(),
                detail: String::new(),
                evidence: String::new(),
            })
        };
        let lines = [fault("slow_link", 2, 5), fault("kill_all", 7, 20)];
        let acks = (0..=7).chain(21..30).map(|second| second * SECOND).collect();
        let outages = measure(&lines, acks, 30 * SECOND).longest_outage_ms;
        assert_eq!(outages["slow_link"], (1, 1000));
        assert_eq!(outages["kill_all"], (1, 14_000));
    }

    #[test]
    fn low_throughput_is_reported_for_each_phase() {
        let stats = |baseline_per_second, per_second| AvailabilityStats {
            per_second,
            baseline_per_second,
            ..AvailabilityStats::default()
        };
        assert_eq!(stats(Some(500.0), 125.0).throughput_shortfalls(500.0), Vec::<String>::new());
        assert_eq!(stats(Some(499.0), 499.0).throughput_shortfalls(500.0).len(), 1);
        assert_eq!(
            stats(None, 124.0).throughput_shortfalls(500.0),
            ["124 operations/s over the whole run, expected at least 125"]
        );
        let one_node_down =
            |rate| AvailabilityStats { one_node_down_per_second: Some(rate), ..stats(None, 200.0) };
        assert_eq!(one_node_down(250.0).throughput_shortfalls(500.0), Vec::<String>::new());
        assert_eq!(
            one_node_down(249.0).throughput_shortfalls(500.0),
            ["249 operations/s with one node down, expected at least 250"]
        );
        assert_eq!(AvailabilityStats::default().throughput_shortfalls(1.0).len(), 1, "no traffic at all");
        assert_eq!(AvailabilityStats::default().throughput_shortfalls(0.0).len(), 0);
    }

    fn get(called: u64, returned: u64) -> Operation {
        Operation {
            client: 1,
            key: "k".to_owned().into(),
            action: Action::Get,
            called_ns: called,
            returned_ns: Some(returned),
            outcome: OpOutcome::Ok(OpReply::default()),
        }
    }

    #[test]
    fn stable_shard_outage_is_reported_unless_near_fault() {
        let view = |second: u64| {
            let shards = vec![ShardView { phase: "serving".to_owned(), config: 1, ..ShardView::default() }];
            let leader = ReplicaView { gid: 1, role: "leader".to_owned(), shards, ..ReplicaView::default() };
            HistoryLine::View(NodeView { at_ns: second * SECOND, node: 1, replicas: Some(vec![leader]) })
        };
        let mut lines: Vec<HistoryLine> = (0..40).map(view).collect();
        let found = |lines: &[HistoryLine]| {
            unexplained_outages(&mut context_lines(lines), vec![get(20 * SECOND, 25 * SECOND)])
        };
        assert!(matches!(&found(&lines)[..], [violation] if violation.check == "availability"));
        lines.push(HistoryLine::Fault(Fault { at_ns: 16 * SECOND, until_ns: Some(17 * SECOND), ..fault() }));
        assert_eq!(found(&lines), []);
    }

    fn fault() -> Fault {
        let [kind, detail, evidence] = ["pause", "", ""].map(str::to_owned);
        Fault { at_ns: 0, until_ns: Some(SECOND), kind, nodes: Vec::new(), detail, evidence }
    }

    #[test]
    fn load_ending_early_lowers_rate() {
        let rate = measure(&[], (0..10).map(|second| second * SECOND).collect(), 20 * SECOND).per_second;
        assert!((0.49..0.51).contains(&rate), "{rate}");
    }

    #[test]
    fn baseline_covers_seconds_before_first_fault() {
        let acks: Vec<u64> = (0..100).map(|tenth| tenth * SECOND / 10).collect();
        let at = |second: u64| Fault { at_ns: second * SECOND, ..fault() };
        assert_eq!(baseline_rate(&acks, &[]), Some(10.0));
        assert_eq!(baseline_rate(&acks, &[&at(8), &at(5)]), Some(10.0));
        assert_eq!(baseline_rate(&acks, &[&at(3)]), None, "the first second does not count");
    }

    #[test]
    fn one_node_down_rate_excludes_overlapping_faults() {
        let acks: Vec<u64> = (0..1000).map(|tenth| tenth * SECOND / 10).collect();
        let of = |kind: &str, from: u64, to: u64| Fault {
            at_ns: from * SECOND,
            until_ns: Some(to * SECOND),
            kind: kind.to_owned(),
            ..fault()
        };
        let rate = |faults: &[Fault]| one_node_down_rate(&acks, &faults.iter().collect::<Vec<_>>());
        assert_eq!(rate(&[of("kill", 10, 20), of("power_loss", 20, 30)]), Some(10.0));
        assert_eq!(rate(&[of("kill", 10, 29)]), None, "too short");
        assert_eq!(rate(&[of("kill", 10, 40), of("power_loss", 39, 41)]), None, "two nodes are down");
        assert_eq!(
            rate(&[of("kill_all", 5, 8), of("kill", 10, 40)]),
            None,
            "within the grace period of kill_all"
        );
        assert_eq!(rate(&[of("kill_all", 5, 8), of("kill", 11, 40), of("pause", 40, 90)]), Some(10.0));
    }
}
