//! A deterministic synthetic history: 40 seconds with faults, elections, a move and an optional stale read.

use flotilla_checker::history::*;
use flotilla_env::Rng;

const SECOND: u64 = 1_000_000_000;
const MS: u64 = 1_000_000;
const SHARDS: u32 = 12;
const NODES: u64 = 5;

/// The key of the stale read. It contains markup, to test escaping.
const KEY: &str = "ship<script>document.title='run'</script>&\"'";

/// Returns the nodes of a group. The first is the initial leader.
fn members(gid: u64) -> [u64; 3] {
    [0, 1, 2].map(|at| 1 + (gid + at) % NODES)
}

/// Returns a group's leader and term at time `at`. Node 2 is paused at 5 s, and node 3 loses power at 16 s.
fn leader(gid: u64, at: u64) -> (u64, u64) {
    let [first, second, third] = members(gid);
    match gid {
        1 if at > 6_400 * MS => (second, 3),
        2 if at > 17 * SECOND => (third, 5),
        _ => (first, 2),
    }
}

fn owner(shard: u32, at: u64) -> u64 {
    let first = 1 + u64::from(shard) % 3;
    if shard == 3 && at > 13_200 * MS { 2 } else { first }
}

fn faults() -> Vec<Fault> {
    let fault =
        |at_ns: u64, until: Option<u64>, kind: &str, nodes: &[u64], detail: &str, evidence: &str| Fault {
            at_ns: at_ns * MS,
            until_ns: until.map(|until| until * MS),
            kind: kind.into(),
            nodes: nodes.to_vec(),
            detail: detail.into(),
            evidence: evidence.into(),
        };
    vec![
        fault(5_000, Some(7_200), "pause", &[2], "SIGSTOP of the leader of group 1", "state T in /proc"),
        fault(
            10_200,
            Some(13_000),
            "partition",
            &[1, 4],
            "nodes 1 and 4 from the rest",
            "812 packets dropped",
        ),
        fault(12_000, Some(15_500), "loss", &[1, 2, 3, 4, 5], "20% of all requests", "391 messages dropped"),
        fault(16_000, Some(17_500), "power_loss", &[3], "unsynced writes dropped", "3 files rolled back"),
        fault(20_000, Some(24_000), "slow_disk", &[5], "fsync takes 100 ms", ""),
        fault(22_000, None, "clock_jump", &[1], "+5 s", "clock read before and after"),
    ]
}

fn replica(gid: u64, node: u64, at: u64) -> ReplicaView {
    let (leads, term) = leader(gid, at);
    let role = match node {
        _ if node == leads => "leader",
        _ if gid == 1 && (5_900 * MS..6_400 * MS).contains(&at) => "candidate",
        _ => "follower",
    };
    ReplicaView {
        gid,
        member: 10 * gid + node,
        role: role.into(),
        term,
        applied: at / MS,
        committed: at / MS,
        config: if at > 12 * SECOND { 5 } else { 4 },
        shards: (0..SHARDS).filter_map(|shard| shard_view(gid, shard, at)).collect(),
        ..ReplicaView::default()
    }
}

fn shard_view(gid: u64, shard: u32, at: u64) -> Option<ShardView> {
    let moves = shard == 3;
    let steps = [
        (12_000, "serving", ""),
        (13_000, "be_pulling", "pulling"),
        (13_200, "sealed", "pulling"),
        (13_800, "sealed", "gcing"),
    ];
    let step = steps.iter().find(|(until, _, _)| at < until * MS).filter(|_| moves);
    let old = 1 + u64::from(shard) % 3;
    let phase = match step {
        Some((_, source, _)) if gid == old => source,
        Some((_, _, target)) if gid == 2 => target,
        None if gid == owner(shard, at) => "serving",
        _ => "",
    };
    let config = if moves && at > 12 * SECOND { 5 } else { 1 };
    (!phase.is_empty()).then(|| ShardView { shard, phase: phase.into(), config, ..ShardView::default() })
}

fn views() -> Vec<HistoryLine> {
    let mut lines = Vec::new();
    for at in (0..400).map(|tick| tick * 100 * MS) {
        for node in 1..=NODES {
            let downtime = [(2, 5_000, 7_200), (3, 16_000, 17_500)];
            let is_down =
                downtime.iter().any(|(n, from, to)| *n == node && (from * MS..to * MS).contains(&at));
            let hosted = (0..4).filter(|gid| members(*gid).contains(&node));
            let replicas = hosted.map(|gid| replica(gid, node, at)).collect();
            lines.push(HistoryLine::View(NodeView {
                at_ns: at + node,
                node,
                replicas: (!is_down).then_some(replicas),
            }));
        }
    }
    lines
}

/// Returns `operations` acknowledged reads, spread evenly over `span_ns`.
fn traffic(operations: u64, span_ns: u64) -> Vec<HistoryLine> {
    let get = |number: u64| {
        let called_ns = number * (span_ns / operations);
        HistoryLine::Op(Operation {
            client: number,
            key: format!("key-{}", number % 5_000).into(),
            action: Action::Get,
            called_ns,
            returned_ns: Some(called_ns + MS),
            outcome: OpOutcome::Ok(OpReply { done: true, ..OpReply::default() }),
        })
    };
    (0..operations).map(get).collect()
}

/// Returns the operations on [`KEY`]. The second to last is a stale read.
fn stale_read() -> Vec<HistoryLine> {
    let mut lines = Vec::new();
    let mut add = |client, called: u64, elapsed: u64, action: Action, outcome: OpOutcome| {
        let returned_ns = (elapsed > 0).then_some((called + elapsed) * MS);
        let called_ns = called * MS;
        lines.push(HistoryLine::Op(Operation {
            client,
            key: KEY.into(),
            action,
            called_ns,
            returned_ns,
            outcome,
        }));
    };
    let ok = |value: Option<&'static str>, version| {
        OpOutcome::Ok(OpReply {
            value: value.map(ByteString::from),
            done: true,
            version: Some(version),
            gid: Some(2),
            ..OpReply::default()
        })
    };
    let put = |value: &'static str| Action::Put { value: value.into() };
    for round in 0..12 {
        add(
            101,
            25_000 + round * 70,
            6,
            Action::Append { value: format!("<{round}>").into() },
            ok(None, round + 1),
        );
        add(102, 25_003 + round * 70, 9, Action::Get, ok(Some("<0><1>"), round + 1));
    }
    add(103, 25_900, 30, put("blue"), ok(None, 13));
    add(104, 25_910, 12, Action::Get, ok(Some("blue"), 13));
    add(105, 25_920, 0, Action::Delete, OpOutcome::Unknown { reason: "the connection broke".into() });
    add(101, 25_940, 20, put("red"), ok(None, 14));
    add(102, 25_945, 5, put("green"), OpOutcome::Fail { reason: "the shard is sealed".into() });
    add(104, 25_970, 15, Action::Get, ok(Some("red"), 14));
    add(103, 26_000, 9, Action::Get, ok(Some("blue"), 13));
    add(101, 26_020, 9, Action::Get, ok(Some("red"), 14));
    lines
}

fn events() -> Vec<HistoryLine> {
    let event = |at: u64, name: &str, node, gid, shard, detail: &str| {
        HistoryLine::Event(Event {
            at_ns: at * MS,
            name: name.into(),
            node,
            gid,
            shard,
            detail: detail.into(),
        })
    };
    vec![
        event(6_400, "elected", Some(3), Some(1), None, "term 3"),
        event(17_000, "elected", Some(5), Some(2), None, "term 5"),
        event(12_000, "move_started", None, Some(2), Some(3), "config 5"),
        event(13_000, "sealed", Some(2), Some(1), Some(3), ""),
        event(13_200, "moved", None, Some(2), Some(3), "1 204 keys"),
        event(17_500, "restarted", Some(3), None, None, ""),
        event(18_300, "snapshot_installed", Some(3), Some(2), None, "at index 18 211"),
    ]
}

/// What is wrong with a generated history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Anomaly {
    /// The history is correct.
    None,
    /// The history includes a stale read and its violations.
    StaleRead,
}

/// Returns a history with about `operations` operations.
pub fn history(operations: u64, anomaly: Anomaly) -> Vec<HistoryLine> {
    let params = [
        ("nodes", "5"),
        ("groups", "3"),
        ("shards", "12"),
        ("latency", "0.5 to 2.5 ms"),
        ("faults", "pause, partition, loss, power loss"),
    ];
    let params = params.map(|(name, choice)| (name.to_owned(), choice.to_owned())).into();
    let command = "flotilla-sim --seed 4711 --faults all".to_owned();
    let mut lines = vec![HistoryLine::Run(RunInfo {
        kind: "sim".into(),
        seed: Some(4711),
        command,
        version: "0.1.0".into(),
        params,
    })];
    lines.extend(faults().into_iter().map(HistoryLine::Fault));
    lines.extend([views(), traffic(operations, 39 * SECOND), events()].concat());
    if anomaly == Anomaly::StaleRead {
        lines.extend(stale_read());
        let message = format!(
            "key {KEY}: client 103 read \"blue\" (version 13), \
             though \"red\" (version 14) was acknowledged to client 101 before the read was called"
        );
        let at_ns = 26_009 * MS;
        lines.push(HistoryLine::Violation(Violation {
            at_ns,
            check: "version".into(),
            message,
            key: Some(KEY.into()),
        }));
        let message = "key: the history is not linearizable".to_owned();
        lines.push(HistoryLine::Violation(Violation {
            at_ns,
            check: "wgl".into(),
            message,
            key: Some(KEY.into()),
        }));
    }
    let counts = [("elected", 2), ("restarts", 1)];
    let counts = counts.map(|(name, count)| (name.to_owned(), count)).into();
    lines.push(HistoryLine::End(RunEnd { at_ns: 40 * SECOND, healed_ns: Some(32 * SECOND), counts }));
    lines
}

/// Returns a long history with many nodes, shards and faults, to test that the page stays small and readable.
pub fn large_history() -> Vec<HistoryLine> {
    let rng = Rng::new(11);
    let mut lines = Vec::new();
    let kinds =
        ["kill", "pause", "partition_halves", "slow_disk", "delay", "power_loss", "cut_clients", "clock"];
    for at in 0..120 {
        let from = at * 5 * SECOND + rng.below(SECOND);
        let kind = kinds[rng.index(8)];
        let until_ns = Some(from + rng.below(6 * SECOND));
        let [detail, evidence] = ["drawn", "seen"].map(str::to_owned);
        let nodes = vec![1 + rng.below(9)];
        lines.push(HistoryLine::Fault(Fault {
            at_ns: from,
            until_ns,
            kind: kind.into(),
            nodes,
            detail,
            evidence,
        }));
    }
    let mut owners: Vec<u64> = (0..64).map(|shard| 1 + shard % 6).collect();
    let mut leads: Vec<(u64, u64)> = (0..7).map(|gid| (1 + gid, 1)).collect();
    for tick in 0..1_200 {
        let at_ns = tick * SECOND / 2;
        if rng.below(8) == 0 {
            leads[rng.index(7)] = (1 + rng.below(9), tick + 2);
        }
        if rng.below(4) == 0 {
            owners[rng.index(64)] = 1 + rng.below(6);
        }
        for node in 1..=9 {
            let view = |gid: u64| {
                let (leader, term) = leads[gid as usize];
                let hosted = owners.iter().enumerate().filter(|(_, owner)| **owner == gid);
                let phase = |tick: u64| if tick.is_multiple_of(97) { "sealed" } else { "serving" }.to_owned();
                let shard = |(shard, _)| ShardView {
                    shard: shard as u32,
                    phase: phase(tick + shard as u64),
                    config: tick / 40,
                    ..ShardView::default()
                };
                let role = if leader == node { "leader" } else { "follower" }.to_owned();
                ReplicaView {
                    gid,
                    role,
                    term,
                    applied: tick,
                    shards: hosted.map(shard).collect(),
                    ..ReplicaView::default()
                }
            };
            let replicas = (0..7)
                .filter(|gid| (gid + node) % 3 == 0 || leads[*gid as usize].0 == node)
                .map(view)
                .collect();
            lines.push(HistoryLine::View(NodeView { at_ns, node, replicas: Some(replicas) }));
        }
    }
    lines.extend(traffic(200_000, 599 * SECOND));
    lines.push(HistoryLine::End(RunEnd { at_ns: 600 * SECOND, ..RunEnd::default() }));
    lines
}
