//! Differential tests: compares the checkers with a brute-force search on thousands of small histories.

use flotilla_checker::byte_string::ByteString;
use flotilla_checker::generate::{Anomaly, HistoryShape, history, history_with_anomaly};
use flotilla_checker::history::{Action, Expected, OpOutcome, OpReply, Operation};
use flotilla_checker::model::{Value, is_relevant, reply_of, step};
use flotilla_checker::{
    CheckLimits, SEARCH_CHECKER_NAMES, Verdict, check_appends, check_history, check_history_with_limits,
    check_linearizable, describe,
};
use flotilla_env::Rng;

/// Returns whether a linearization exists, by trying every order of every subset that includes all
/// acknowledged operations.
fn brute_force<S: Clone>(
    operations: &[&Operation],
    state: &S,
    step: &impl Fn(&Operation, &S) -> Vec<S>,
) -> bool {
    if operations.iter().all(|op| op.returned_ns.is_none()) {
        return true;
    }
    (0..operations.len()).any(|at| {
        let picked = operations[at];
        let mut others = operations.to_vec();
        others.remove(at);
        let first =
            others.iter().filter_map(|op| op.returned_ns).all(|returned| picked.called_ns <= returned);
        first && step(picked, state).iter().any(|after| brute_force(&others, after, step))
    })
}

fn relevant_ops(operations: &[Operation]) -> Vec<&Operation> {
    operations.iter().filter(|op| is_relevant(op)).collect()
}

fn is_linearizable_by_values(operations: &[Operation]) -> bool {
    let step =
        |op: &Operation, value: &Value| step(&op.action, reply_of(op), value).into_iter().collect::<Vec<_>>();
    brute_force(&relevant_ops(operations), &None, &step)
}

/// The model state of one key, including versions.
#[derive(Clone)]
struct VersionedValue {
    value: Value,
    /// The key's version if `exact`; otherwise a lower bound, because an unknown operation wrote it.
    version: u64,
    exact: bool,
    /// A lower bound on the shard's write counter.
    counter: u64,
}

fn is_linearizable_by_versions(operations: &[Operation]) -> bool {
    let empty = VersionedValue { value: None, version: 0, exact: true, counter: 0 };
    brute_force(&relevant_ops(operations), &empty, &version_step)
}

fn version_step(op: &Operation, before: &VersionedValue) -> Vec<VersionedValue> {
    match &op.outcome {
        OpOutcome::Ok(reply) => step_acknowledged(op, reply, before).into_iter().collect(),
        _ => {
            let mut all = Vec::new();
            if may_apply(&op.action, before) {
                let mut after = apply_write(&op.action, before, before.counter + 1);
                after.exact = false;
                all.push(after);
            } else {
                all.push(before.clone());
            }
            all
        }
    }
}

fn may_apply(action: &Action, before: &VersionedValue) -> bool {
    match action {
        Action::Get => false,
        Action::Put { .. } | Action::Append { .. } | Action::Increment { .. } => true,
        Action::Delete | Action::Expire { .. } => before.value.is_some(),
        Action::Swap { expected: Expected::Absent, new } => before.value.is_none() && new.is_some(),
        Action::Swap { expected: Expected::Value(value), .. } => before.value.as_ref() == Some(&value.0),
        Action::Swap { expected: Expected::Version(version), .. } => {
            before.value.is_some() && has_version(before, *version)
        }
    }
}

fn has_version(state: &VersionedValue, version: u64) -> bool {
    if state.exact { state.version == version } else { version >= state.version }
}

fn apply_write(action: &Action, before: &VersionedValue, version: u64) -> VersionedValue {
    let value = match action {
        Action::Swap { new, .. } => new.as_ref().map(|text| text.0.clone()),
        Action::Delete => None,
        action => step(action, None, &before.value).expect("puts and appends always apply"),
    };
    VersionedValue { value, version, exact: true, counter: version }
}

fn step_present(before: &VersionedValue, version: Option<u64>) -> Option<VersionedValue> {
    let version = version.expect("a read has a version");
    let fits = before.value.is_some() && has_version(before, version);
    fits.then(|| VersionedValue {
        version,
        exact: true,
        counter: before.counter.max(version),
        ..before.clone()
    })
}

fn step_absent(before: &VersionedValue, counter: Option<u64>) -> Option<VersionedValue> {
    let counter = counter.unwrap_or(before.counter);
    (before.value.is_none() && counter >= before.counter)
        .then(|| VersionedValue { counter, ..before.clone() })
}

fn step_acknowledged(op: &Operation, reply: &OpReply, before: &VersionedValue) -> Option<VersionedValue> {
    let change = || {
        let version = reply.version.expect("a write has a version");
        (may_apply(&op.action, before) && version > before.counter)
            .then(|| apply_write(&op.action, before, version))
    };
    match &op.action {
        Action::Get => match &reply.value {
            None => step_absent(before, reply.version),
            Some(value) => {
                step_present(before, reply.version).filter(|_| before.value.as_ref() == Some(&value.0))
            }
        },
        Action::Delete if !reply.done => step_absent(before, None),
        Action::Swap { expected, .. } if !reply.done => {
            let fits = match expected {
                Expected::Absent => false,
                Expected::Value(value) => before.value.as_ref() == Some(&value.0),
                Expected::Version(version) => reply.version == Some(*version),
            };
            let if_present = step_present(before, reply.version).filter(|_| !fits);
            let if_absent = step_absent(before, reply.version).filter(|_| *expected != Expected::Absent);
            if_present.or(if_absent)
        }
        Action::Swap { expected: Expected::Absent, new: None } => step_absent(before, reply.version),
        Action::Swap { expected: Expected::Version(version), .. } => {
            let version_before = Some(*version);
            let seen = step_present(before, version_before)?;
            let next = reply.version.expect("a write has a version");
            (next > seen.counter).then(|| apply_write(&op.action, &seen, next))
        }
        _ => change(),
    }
}

/// Generates a history with ambiguous tokens and random replies. Most such histories are not linearizable.
fn random_history(rng: &Rng) -> Vec<Operation> {
    let token = |rng: &Rng| ByteString::from(["a", "b", "ab", "ba"][rng.index(4)].as_bytes());
    let count = 1 + rng.index(6);
    let mut random_op = |client: usize| {
        let first = token(rng);
        let second = token(rng);
        let read = rng.permille(500).then(|| first.clone());
        let action = match rng.below(5) {
            0 => Action::Put { value: first },
            1 => Action::Append { value: first },
            2 => Action::Delete,
            3 => Action::Swap {
                expected: read.clone().map_or(Expected::Absent, Expected::Value),
                new: rng.permille(800).then_some(second),
            },
            _ => Action::Get,
        };
        let called_ns = rng.below(12);
        let known = rng.permille(750);
        let value = read.filter(|_| action == Action::Get);
        let done = rng.permille(500) || !matches!(action, Action::Delete | Action::Swap { .. });
        let reply = OpReply { value, done, ..OpReply::default() };
        Operation {
            client: client as u64,
            key: ByteString::from("k"),
            action,
            called_ns,
            returned_ns: known.then(|| called_ns + 1 + rng.below(6)),
            outcome: if known { OpOutcome::Ok(reply) } else { OpOutcome::Unknown { reason: String::new() } },
        }
    };
    (0..count).map(&mut random_op).collect()
}

fn verdict_of<'a>(checker: &str, verdicts: &'a [Verdict]) -> &'a Verdict {
    verdicts.iter().find(|verdict| verdict.checker == checker).expect("a known checker")
}

fn passed(verdict: &Verdict) -> bool {
    assert_eq!(verdict.undecided, [], "small histories must be decided");
    verdict.passed()
}

#[test]
fn wgl_and_porcupine_agree_with_brute_force() {
    let rng = Rng::new(1);
    let mut linearizable = 0;
    let mut not_linearizable = 0;
    for _ in 0..20_000 {
        let operations = random_history(&rng);
        let expected = is_linearizable_by_values(&operations);
        let describe_history = || describe::operations(&operations);
        let verdicts = check_history(&operations).per_checker;
        for name in SEARCH_CHECKER_NAMES {
            assert_eq!(passed(verdict_of(name, &verdicts)), expected, "{name}{}", describe_history());
        }
        *(if expected { &mut linearizable } else { &mut not_linearizable }) += 1;
    }
    assert!(
        linearizable > 2_000 && not_linearizable > 2_000,
        "unbalanced sample: {linearizable} linearizable, {not_linearizable} not"
    );
}

/// Generates a few operations on one key. Some histories get an anomaly, and some an altered reply or time.
fn small_history(seed: u64) -> Vec<Operation> {
    let rng = Rng::new(seed);
    let shape = HistoryShape {
        operations: 4 + rng.index(4),
        clients: 1 + rng.index(3),
        keys: 1,
        operations_per_key: 100,
        append_only_keys: usize::from(rng.permille(300)),
        shards: 1,
        unknown_per_mille: [0, 250][rng.index(2)],
        failed_per_mille: 30,
        moved_per_mille: 0,
    };
    let anomaly = Anomaly::ALL[rng.index(Anomaly::ALL.len())];
    let metadata_only = matches!(anomaly, Anomaly::TwoOwners | Anomaly::ConfigRegression);
    let broken =
        if rng.permille(300) && !metadata_only { history_with_anomaly(seed, &shape, anomaly) } else { None };
    let mut operations = broken.unwrap_or_else(|| history(seed, &shape));
    if rng.permille(500) {
        tamper(&rng, &mut operations);
    }
    operations
}

fn tamper(rng: &Rng, operations: &mut [Operation]) {
    let at = rng.index(operations.len());
    let other = operations[rng.index(operations.len())].clone();
    let op = &mut operations[at];
    let (OpOutcome::Ok(reply), OpOutcome::Ok(other_reply)) = (&mut op.outcome, &other.outcome) else {
        return;
    };
    match rng.below(4) {
        0 if op.action == Action::Get && other.action == Action::Get => *reply = other_reply.clone(),
        1 if reply.version.is_some() => reply.version = reply.version.map(|version| version + rng.below(3)),
        2 if reply.version.is_some() => {
            reply.version = reply.version.map(|version| version.saturating_sub(1))
        }
        3 => {
            let length = op.returned_ns.unwrap_or_default() - op.called_ns;
            op.called_ns = other.called_ns;
            op.returned_ns = Some(op.called_ns + length);
        }
        _ => {}
    }
}

#[test]
fn version_checker_agrees_with_brute_force() {
    let mut linearizable = 0;
    let mut not_linearizable = 0;
    let mut lenient = 0;
    let mut found_by_append = 0;
    for seed in 0..20_000 {
        let operations = small_history(seed);
        if relevant_ops(&operations).len() > 9 {
            continue;
        }
        let describe_history = || format!("seed {seed}{}", describe::operations(&operations));
        let expected = is_linearizable_by_versions(&operations);
        let without_searches = CheckLimits { search_ops_max: 0, ..CheckLimits::default() };
        let verdicts = check_history_with_limits(&operations, &without_searches).per_checker;
        let verdict = verdict_of("version", &verdicts);
        let unknown = operations.iter().any(|op| matches!(op.outcome, OpOutcome::Unknown { .. }));
        assert!(
            !expected || verdict.passed(),
            "version flagged a linearizable history: {:?} {}",
            verdict.violations,
            describe_history()
        );
        if !unknown && verdict.undecided.is_empty() {
            assert_eq!(verdict.passed(), expected, "version: {}", describe_history());
        }
        lenient += usize::from(!expected && verdict.passed());
        let values = is_linearizable_by_values(&operations);
        assert!(values || !expected, "linearizable with versions but not without: {}", describe_history());
        assert_eq!(
            passed(&check_linearizable(&operations, &CheckLimits::default())),
            values,
            "wgl: {}",
            describe_history()
        );
        let appends = check_appends(&operations);
        assert!(
            appends.passed() || !values,
            "append flagged a linearizable history: {:?} {}",
            appends.violations,
            describe_history()
        );
        found_by_append += usize::from(!appends.passed());
        *(if expected { &mut linearizable } else { &mut not_linearizable }) += 1;
    }
    println!(
        "{linearizable} linearizable, {not_linearizable} not; version missed {lenient}, \
         append found {found_by_append}"
    );
    assert!(
        linearizable > 2_000 && not_linearizable > 2_000,
        "unbalanced sample: {linearizable} linearizable, {not_linearizable} not"
    );
    assert!(lenient * 20 < not_linearizable, "version missed {lenient} of {not_linearizable}");
}
