//! How well the cluster served meanwhile: operations per second before the first fault and over all, the longest silence with each class of
//! faults, and whether a shard at rest was ever silent for too long (I8).

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_checker::history::{Fault, Line, Operation, Violation};
use flotilla_checker::invariants::gaps;

use crate::faults::Class;

const SECOND: u64 = 1_000_000_000;
/// So long after a fault, its consequences are not over.
const AFTERMATH: u64 = 3 * SECOND;

/// So long a run goes on before the first fault, to see what the load comes to: later, hardly a second is without one.
pub(crate) const CALM: Duration = Duration::from_secs(4);
/// So many whole seconds without faults make a rate worth looking at. There are as many in [`CALM`].
const CALM_MIN: u64 = 3;

/// While one node is gone at most, so many times fewer are enough: clients that never rest soon all wait for the group that elects, and the
/// node's next start takes its part of the machine.
const MILD_COST_MAX: f64 = 2.0;
/// So much time of that makes a rate worth looking at: a single election must not decide.
const MILD_MIN: u64 = 20 * SECOND;

/// Over the whole run, faults included, so many times fewer operations than before the first are enough: killing all nodes
/// again and again leaves hardly more.
const FAULTS_COST_MAX: f64 = 4.0;

/// How long a shard at rest may answer nobody while no fault is near, nor has been for [`AFTERMATH`].
///
/// What the record shows to stir is excused, elections too, so the shard's leader is the same all the while; one that is silent for
/// longer would have been replaced. In the simulation that takes three longest election timeouts and two pauses of a client, 3 s with
/// the settings used here. The rest is for two cores that serve all nodes and clients. More than the deadline of clients it cannot
/// be: what they gave up is no proof that somebody waited.
const GAP_MAX: u64 = 4 * SECOND;

/// What service was like.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Service {
    /// Acknowledged operations.
    pub acked: u64,
    /// The same for each second from the first of them until all was healed.
    pub per_second: f64,
    /// The same for each second before the first fault; none: there were too few of them.
    pub calm_per_second: Option<f64>,
    /// The same while a fault struck alone that takes away one node at most; none: that was too short.
    pub mild_per_second: Option<f64>,
    /// For each class of faults: how often, and the longest time without any acknowledged operation, in milliseconds.
    pub silence_ms: BTreeMap<String, (u64, u64)>,
}

impl Service {
    /// Where it was below this floor of operations a second.
    pub(crate) fn below(&self, floor: f64) -> Vec<String> {
        let whole = (self.per_second, floor / FAULTS_COST_MAX, "over the whole run");
        let calm = self.calm_per_second.map(|rate| (rate, floor, "before the first fault"));
        let mild = self.mild_per_second.map(|rate| (rate, floor / MILD_COST_MAX, "with one node gone"));
        let below = calm.into_iter().chain(mild).chain([whole]).filter(|(rate, floor, _)| rate < floor);
        below.map(|(rate, floor, when)| format!("{rate:.0} operations/s {when}, {floor:.0} wanted")).collect()
    }
}

/// Measures what was recorded until then; `acks` is when operations were acknowledged.
pub(crate) fn measure(lines: &[Line], mut acks: Vec<u64>, until_ns: u64) -> Service {
    acks.retain(|at| *at <= until_ns);
    acks.sort_unstable();
    let faults: Vec<&Fault> = lines
        .iter()
        .filter_map(|line| match line {
            Line::Fault(fault) => Some(fault),
            _ => None,
        })
        .collect();
    let (Some(first), Some(last)) = (acks.first(), acks.last()) else { return Service::default() };
    let mut service = Service { acked: acks.len() as u64, ..Service::default() };
    service.per_second = service.acked as f64 / ((until_ns - first).max(1) as f64 / SECOND as f64);
    service.calm_per_second = calm(&acks, &faults);
    service.mild_per_second = mild(&acks, &faults);
    for fault in &faults {
        let end = fault.until_ns.unwrap_or(*last) + AFTERMATH;
        let silence = silence(&acks, fault.at_ns, end.min(until_ns)) / 1_000_000;
        let entry = service.silence_ms.entry(fault.kind.clone()).or_default();
        *entry = (entry.0 + 1, entry.1.max(silence));
    }
    service
}

/// What may excuse shards that were silent. As in the simulation, but for faults: here their consequences take longer.
pub(crate) fn surroundings(lines: &[Line]) -> Vec<Line> {
    let later =
        |fault: &Fault| Fault { until_ns: fault.until_ns.map(|until| until + AFTERMATH), ..fault.clone() };
    let looked_at = lines.iter().filter_map(|line| match line {
        Line::Fault(fault) => Some(Line::Fault(later(fault))),
        Line::Run(_) | Line::View(_) => Some(line.clone()),
        _ => None,
    });
    looked_at.collect()
}

/// I8: of the shards that these operations are about, those that were silent for too long without a reason.
pub(crate) fn unexcused(surroundings: &mut Vec<Line>, history: Vec<Operation>) -> Vec<Violation> {
    let before = surroundings.len();
    surroundings.extend(history.into_iter().map(Line::Op));
    let found = gaps::find(surroundings, GAP_MAX);
    surroundings.truncate(before);
    found.iter().filter_map(|gap| gap.violation(GAP_MAX)).collect()
}

/// Acknowledged operations in the whole seconds before the first fault. Later ones without a fault are mostly those in which a cluster that
/// takes long to recover still does so.
fn calm(acks: &[u64], faults: &[&Fault]) -> Option<f64> {
    let fault = faults.iter().map(|fault| fault.at_ns).min().unwrap_or(u64::MAX);
    let (from, to) = (acks.first()? / SECOND + 1, fault.min(*acks.last()?) / SECOND);
    let seconds = to.saturating_sub(from);
    let within = acks.iter().filter(|ack| (from..to).contains(&(*ack / SECOND))).count();
    (seconds >= CALM_MIN).then(|| within as f64 / seconds as f64)
}

/// Acknowledged operations in the time of mild faults that struck alone.
fn mild(acks: &[u64], faults: &[&Fault]) -> Option<f64> {
    let is_mild = |kind: &str| Class::ALL.iter().any(|class| class.is_mild() && class.name() == kind);
    let span = |fault: &&Fault| Some((fault.at_ns, fault.until_ns?, is_mild(&fault.kind)));
    let spans: Vec<(u64, u64, bool)> = faults.iter().filter_map(span).collect();
    let is_alone = |at: usize| {
        let (from, to, _) = spans[at];
        // What a mild one leads to is over soon.
        let over = |until: u64, mild: bool| if mild { until } else { until + AFTERMATH };
        let mut others = spans.iter().enumerate().filter(|(other, _)| *other != at);
        others.all(|(_, (begun, until, mild))| *begun >= to || over(*until, *mild) <= from)
    };
    let alone = (0..spans.len()).filter(|at| spans[*at].2 && is_alone(*at)).map(|at| spans[at]);
    let before = |at: u64| acks.partition_point(|ack| *ack < at);
    let (mut time, mut within) = (0, 0);
    for (from, to, _) in alone {
        time += to - from;
        within += before(to) - before(from);
    }
    (time >= MILD_MIN).then(|| within as f64 / (time as f64 / SECOND as f64))
}

/// The longest time without an acknowledged operation that reaches into this time.
fn silence(acks: &[u64], from: u64, to: u64) -> u64 {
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
    use flotilla_checker::history::{Action, Answer, Outcome, ReplicaView, ShardView, View};

    use super::*;

    #[test]
    fn the_longest_silence_is_found() {
        let acks = [1, 2, 10, 11, 30];
        assert_eq!(silence(&acks, 3, 9), 8);
        assert_eq!(silence(&acks, 9, 12), 19);
        assert_eq!(silence(&acks, 31, 50), 20);
        assert_eq!(silence(&[], 5, 9), 4);
    }

    #[test]
    fn too_little_is_found_outside_of_faults_and_over_all() {
        let service =
            |calm_per_second, per_second| Service { per_second, calm_per_second, ..Service::default() };
        assert_eq!(service(Some(500.0), 125.0).below(500.0), Vec::<String>::new());
        assert_eq!(service(Some(499.0), 499.0).below(500.0).len(), 1);
        assert_eq!(service(None, 124.0).below(500.0), ["124 operations/s over the whole run, 125 wanted"]);
        let mild = |rate| Service { mild_per_second: Some(rate), ..service(None, 200.0) };
        assert_eq!(mild(250.0).below(500.0), Vec::<String>::new());
        assert_eq!(mild(249.0).below(500.0), ["249 operations/s with one node gone, 250 wanted"]);
        assert_eq!(Service::default().below(1.0).len(), 1, "no traffic at all");
        assert_eq!(Service::default().below(0.0).len(), 0);
    }

    fn get(called: u64, returned: u64) -> Operation {
        Operation {
            client: 1,
            key: "k".to_owned().into(),
            action: Action::Get,
            called_ns: called,
            returned_ns: Some(returned),
            outcome: Outcome::Ok(Answer::default()),
        }
    }

    #[test]
    fn a_shard_at_rest_that_is_silent_is_found_unless_a_fault_was_near() {
        let view = |second: u64| {
            let shards = vec![ShardView { phase: "serving".to_owned(), config: 1, ..ShardView::default() }];
            let leader = ReplicaView { gid: 1, role: "leader".to_owned(), shards, ..ReplicaView::default() };
            Line::View(View { at_ns: second * SECOND, node: 1, replicas: Some(vec![leader]) })
        };
        let mut lines: Vec<Line> = (0..40).map(view).collect();
        let found = |lines: &[Line]| unexcused(&mut surroundings(lines), vec![get(20 * SECOND, 25 * SECOND)]);
        assert!(matches!(&found(&lines)[..], [one] if one.by == "I8"));
        lines.push(Line::Fault(Fault { at_ns: 16 * SECOND, until_ns: Some(17 * SECOND), ..fault() }));
        assert_eq!(found(&lines), []);
    }

    fn fault() -> Fault {
        let [kind, detail, evidence] = ["pause", "", ""].map(str::to_owned);
        Fault { at_ns: 0, until_ns: Some(SECOND), kind, nodes: Vec::new(), detail, evidence }
    }

    #[test]
    fn a_load_that_ended_early_lowers_the_rate() {
        let rate = measure(&[], (0..10).map(|second| second * SECOND).collect(), 20 * SECOND).per_second;
        assert!((0.49..0.51).contains(&rate), "{rate}");
    }

    #[test]
    fn calm_seconds_are_those_before_the_first_fault() {
        let acks: Vec<u64> = (0..100).map(|tenth| tenth * SECOND / 10).collect();
        let at = |second: u64| Fault { at_ns: second * SECOND, ..fault() };
        assert_eq!(calm(&acks, &[]), Some(10.0));
        assert_eq!(calm(&acks, &[&at(8), &at(5)]), Some(10.0));
        assert_eq!(calm(&acks, &[&at(3)]), None, "the first second is not whole");
    }

    #[test]
    fn mild_faults_count_where_they_strike_alone() {
        let acks: Vec<u64> = (0..1000).map(|tenth| tenth * SECOND / 10).collect();
        let of = |kind: &str, from: u64, to: u64| Fault {
            at_ns: from * SECOND,
            until_ns: Some(to * SECOND),
            kind: kind.to_owned(),
            ..fault()
        };
        let rate = |faults: &[Fault]| mild(&acks, &faults.iter().collect::<Vec<_>>());
        assert_eq!(rate(&[of("kill", 10, 20), of("power_loss", 20, 30)]), Some(10.0));
        assert_eq!(rate(&[of("kill", 10, 29)]), None, "too short");
        assert_eq!(rate(&[of("kill", 10, 40), of("power_loss", 39, 41)]), None, "two nodes are gone");
        assert_eq!(rate(&[of("kill_all", 5, 8), of("kill", 10, 40)]), None, "all had just been gone");
        assert_eq!(rate(&[of("kill_all", 5, 8), of("kill", 11, 40), of("pause", 40, 90)]), Some(10.0));
    }
}
