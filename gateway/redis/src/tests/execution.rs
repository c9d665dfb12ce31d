//! Tests of the executor's loads and commits. The hashtags `{a}` and `{b}` belong to different groups.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_gateway::{Call, Reason, TIMEOUT_DEFAULT};
use flotilla_resources::memory::MemoryBudget;
use flotilla_server::auth::Caller;
use flotilla_types::limits::TXN_KEYS_MAX;
use futures::future::join_all;
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::store::{State, Store};
use super::{batch, call, execute, gateway_in, request, silent_gateway};
use crate::commands::script::Scripts;
use crate::commands::table::Request;
use crate::execution::batch::{Action, AtomicBatch, BatchOutcome};
use crate::execution::executor::Executor;
use crate::execution::optimistic::Execution;
use crate::resp::value::Value;

const NOW: &str = "local time = redis.call('time') local now = time[1] * 1000 + time[2] / 1000";

pub(super) struct Fixture {
    pub store: Store,
    pub executor: Executor,
    scripts: Scripts,
}

impl Fixture {
    pub fn new() -> Self {
        let store = Store::default();
        // Even a large request then loads at most 32 MiB.
        let env = Environment { memory: MemoryBudget::new(512 << 20), ..store.environment() };
        Self { store, executor: Executor::new(gateway_in(&env)), scripts: Scripts::new(&env) }
    }

    /// Returns a fixture whose clock runs, with a key `{a}DEADLINE` for each of `deadlines_ms`.
    fn with_deadlines(deadlines_ms: impl IntoIterator<Item = u64>) -> Self {
        let fixture = Self::new();
        fixture.state().started = Some(Instant::now());
        for at_ms in deadlines_ms {
            let key = Bytes::from(format!("{{a}}{at_ms}"));
            fixture.state().put(key.clone(), "");
            fixture.state().deadlines.insert(key, at_ms);
        }
        fixture
    }

    /// Without a topology, the executor cannot tell that a window spans groups.
    pub async fn wait_for_topology(&self) {
        drop(self.executor.gateway().begin(call().deadline()).await.expect("a topology"));
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.store.0.lock()
    }

    pub fn loads_and_commits(&self) -> (u64, u64) {
        let state = self.state();
        (state.loads, state.commits)
    }

    fn script(&self, text: &str, keys: &[&str]) -> Arc<AtomicBatch> {
        let count = keys.len().to_string();
        let words = [&["eval", text, count.as_str()][..], keys].concat();
        let args: Vec<_> = words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let script = Some(self.scripts.eval(&args));
        let actions = vec![Action { request: Request::resolve(args).expect("a command"), script }];
        Arc::new(AtomicBatch::new(call(), 0, actions))
    }

    pub async fn eval(&self, text: &str, keys: &[&str]) -> BatchOutcome {
        execute(&self.executor, self.script(text, keys)).await
    }

    /// Executes each of `batches` as another client, all at once.
    async fn concurrently(&self, batches: impl IntoIterator<Item = Arc<AtomicBatch>>) -> Vec<BatchOutcome> {
        join_all(batches.into_iter().map(|batch| execute(&self.executor, batch))).await
    }
}

pub(super) fn done(reply: i64) -> BatchOutcome {
    BatchOutcome::Done(vec![Value::Integer(reply)])
}

#[tokio::test(start_paused = true)]
async fn script_that_turns_out_to_be_long_starts_again_and_takes_effect_once() {
    let fixture = Fixture::new();
    let text = "local n = redis.call('incr', KEYS[1]) for i = 1, n == 4 and 1e6 or 0 do end return n";
    for count in 1..=5 {
        assert_eq!(fixture.eval(text, &["n"]).await, done(count));
    }
    assert_eq!(fixture.loads_and_commits(), (5, 5));
}

#[tokio::test(start_paused = true)]
async fn scripts_with_one_common_key_share_a_load_from_each_group_and_a_commit() {
    let fixture = Fixture::new();
    let scripts = (1..=24).map(|client| {
        let text = format!("redis.call('incrby', KEYS[2], {client}) return redis.call('incr', KEYS[1])");
        fixture.script(&text, &["{a}shared", &format!("{{b}}{client}")])
    });
    assert_eq!(fixture.concurrently(scripts).await, (1..=24).map(done).collect::<Vec<_>>());
    assert_eq!(fixture.loads_and_commits(), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn scripts_with_undeclared_keys_share_their_loads_and_a_commit() {
    let fixture = Fixture::new();
    fixture.state().put("{a}id", "100");
    let add_job = "local id = redis.call('incr', '{a}id') redis.call('setnx', '{a}job' .. id, 1) return id";
    for (ids, counts) in [(101..125, (2, 1)), (125..149, (3, 2))] {
        let outcomes = fixture.concurrently(ids.clone().map(|_| fixture.script(add_job, &[]))).await;
        assert_eq!(outcomes, ids.map(done).collect::<Vec<_>>());
        assert_eq!(fixture.loads_and_commits(), counts);
    }
    assert_eq!(fixture.state().value("{a}job1"), None, "the write of a wrong guess");
}

#[tokio::test(start_paused = true)]
async fn clients_that_were_just_answered_join_the_next_commit() {
    let fixture = &Fixture::new();
    fixture.state().latency = Duration::from_millis(40);
    let clients = (0..8).map(|client| async move {
        for _ in 0..10 {
            sleep(Duration::from_millis(client)).await;
            execute(&fixture.executor, batch(&["incrbyfloat {a} 1"])).await;
        }
    });
    join_all(clients).await;
    assert_eq!(fixture.state().value("{a}"), Some("80".into()));
    // The first client starts alone. Two groups of clients that take turns would need 20 commits.
    assert_eq!(fixture.loads_and_commits(), (11, 11));
}

#[tokio::test(start_paused = true)]
async fn script_finds_a_chain_of_keys_that_another_has_written_with_one_load() {
    let fixture = Fixture::new();
    let add = "redis.call('set', '{a}1', '{a}2', 'ex', 900) redis.call('hset', '{a}2', 'next', '{a}3')";
    fixture.eval(add, &[]).await;
    let take = "return redis.call('incr', redis.call('hget', redis.call('get', '{a}1'), 'next'))";
    assert_eq!(fixture.eval(take, &[]).await, done(1));
    assert_eq!(fixture.loads_and_commits(), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_reported_from_a_wrong_hint() {
    for (change, read, reply) in [
        ("set k 2", "redis.call('incr', 'k')", 3),
        ("del k", "redis.call('exists', 'k')", 0),
        ("pexpireat k 9000000", "redis.call('pexpiretime', 'k')", 9_000_000),
        ("set k 1", "redis.pcall('llen', 'k').err:find('WRONGTYPE')", 1),
        ("set k 1", "redis.call('set', 'k', 2) and tonumber(redis.call('time')[1])", 1001),
    ] {
        let fixture = Fixture::new();
        fixture.eval("redis.call('set', 'k', 1)", &[]).await;
        execute(&fixture.executor, batch(&[change])).await;
        assert_eq!(fixture.eval(&format!("return {read}"), &[]).await, done(reply), "{change}");
    }
}

#[tokio::test(start_paused = true)]
async fn script_reserves_its_undeclared_keys_from_the_start_after_a_conflict() {
    let fixture = Fixture::new();
    fixture.state().after_load = Some(|state| {
        if !state.reserved.contains(&b"{a}hot"[..]) {
            state.put("{a}hot", "0");
        }
    });
    for commits in [2, 3, 4] {
        fixture.eval("return redis.call('incr', '{a}hot')", &["{a}"]).await;
        assert_eq!(fixture.state().commits, commits);
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_repeated_stall_separates_the_groups_for_long() {
    let fixture = Fixture::new();
    fixture.wait_for_topology().await;
    fixture.state().latency = Duration::from_millis(900);
    let claim = |command| fixture.executor.queues().claims_of(&fixture.executor, &[batch(&[command])])[0];
    let is_separate = || claim("rename {a} {a}1") != claim("rename {a} {b}");
    for stays_separate in [false, true] {
        fixture.eval("return redis.call('incr', KEYS[1])", &["{a}", "{b}"]).await;
        assert!(is_separate());
        sleep(Duration::from_secs(2)).await;
        assert_eq!(is_separate(), stays_separate);
    }
}

#[tokio::test(start_paused = true)]
async fn blocking_pop_sees_a_push_that_shares_its_commit() {
    let fixture = Fixture::new();
    let outcomes = fixture.concurrently([batch(&["blpop l 0"]), batch(&["rpush l x"])]).await;
    let popped = Value::Array(vec![Value::bulk("l"), Value::bulk("x")]);
    assert_eq!(outcomes, [BatchOutcome::Done(vec![popped]), done(1)]);
    assert_eq!(fixture.loads_and_commits(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn script_loads_many_undeclared_keys_at_once() {
    let fixture = Fixture::new();
    (1..=500).for_each(|index| fixture.state().put(format!("{{a}}{index}"), "2"));
    let sum = "local n = 0 for i = 1, 1000 do n = n + (redis.call('get', '{a}' .. i) or 0) end return n";
    assert_eq!(fixture.eval(sum, &[]).await, done(1000));
    assert_eq!(fixture.loads_and_commits(), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn script_that_stops_at_an_absent_key_needs_few_loads() {
    for body in [
        "for i = 1, 200 do n = n + redis.call('get', '{a}n' .. i) end",
        "for i = 1, 200 do n = n + redis.call('get', '{a}n' .. i) \
         * cjson.decode(redis.call('get', '{a}json' .. i))[1] end",
        "local i = 1 while redis.call('exists', '{a}n' .. i) == 1 do n = n + i i = i + 1 end",
    ] {
        let fixture = Fixture::new();
        for index in 1..=200 {
            fixture.state().put(format!("{{a}}n{index}"), format!("{index}"));
            fixture.state().put(format!("{{a}}json{index}"), "[1]");
        }
        assert_eq!(fixture.eval(&format!("local n = 0 {body} return n"), &[]).await, done(20_100), "{body}");
        let loads = fixture.state().loads;
        assert!(loads <= 10, "{loads} loads for {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn window_is_one_commit_and_overlapping_windows_share_it() {
    let fixture = Fixture::new();
    fixture.wait_for_topology().await;
    let window = |commands: [&str; 2]| commands.map(|command| batch(&[command]));
    let first = window(["set {a} 1", "set {b}1 1"]);
    let second = window(["set {b}2 1", "getset {a} 2"]);
    let outcomes = join_all([fixture.executor.execute(&first), fixture.executor.execute(&second)]).await;
    assert_eq!(outcomes[1][1], BatchOutcome::Done(vec![Value::bulk("1")]));
    assert_eq!(fixture.loads_and_commits(), (0, 1));

    let reads = window(["strlen {a}", "exists {b}1 {b}2"]);
    assert_eq!(fixture.executor.execute(&reads).await, [done(1), done(2)]);
    assert_eq!(fixture.loads_and_commits(), (1, 1));

    let optimistic = window(["setnx {a}lock 1", "incr {a}"]);
    assert_eq!(fixture.executor.execute(&optimistic).await, [done(1), done(3)]);
    assert_eq!(fixture.loads_and_commits(), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn pipelined_gets_leave_the_commit_once_their_values_are_large() {
    let fixture = Fixture::new();
    let window = [batch(&["set {a}1 1"]), batch(&["get {a}2"])];
    for (bytes, loads) in [(1, 0), (1, 0), (1 << 15, 0), (1 << 15, 1), (1 << 15, 2)] {
        let value = Bytes::from(vec![0; bytes]);
        fixture.state().put("{a}2", value.clone());
        assert_eq!(fixture.executor.execute(&window).await[1], BatchOutcome::Done(vec![Value::Bulk(value)]));
        assert_eq!(fixture.state().loads, loads);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_reported_from_a_wrong_guess() {
    let fixture = Fixture::new();
    fixture.state().put("k", "1");
    let large = Bytes::from(vec![0; 1 << 20]);
    (1..=33).for_each(|index| fixture.state().put(format!("large{index}"), large.clone()));
    for if_absent in [
        "error('absent')",
        "while true do end",
        "string.rep('a', 2^29)",
        "for i = 1, 33 do redis.call('get', 'large' .. i) end",
    ] {
        let text = format!("if not redis.call('get', 'k') then {if_absent} end return 1");
        assert_eq!(fixture.eval(&text, &[]).await, done(1), "{if_absent}");
    }
}

#[tokio::test(start_paused = true)]
async fn limit_is_not_reported_from_a_state_that_never_existed() {
    for excess in ["string.rep('a', 2^29)", "for i = 1, 2 do redis.call('setrange', i, 5000000, 'x') end"] {
        let fixture = Fixture::new();
        fixture.state().after_load = Some(|state| {
            state.put("{a}", "new");
            state.put("{b}", "new");
            state.after_load = None;
        });
        let text =
            format!("if redis.call('get', KEYS[1]) ~= redis.call('get', KEYS[2]) then {excess} end return 1");
        assert_eq!(fixture.eval(&text, &["{a}", "{b}"]).await, done(1), "{excess}");
    }
}

#[tokio::test(start_paused = true)]
async fn command_with_too_many_distinct_keys_fails_without_a_load() {
    let fixture = Fixture::new();
    let keys = (0..=TXN_KEYS_MAX).map(|index| index.to_string()).collect::<Vec<_>>().join(" ");
    for command in ["mget", "exists"] {
        let outcome = execute(&fixture.executor, batch(&[&format!("{command} {keys}")])).await;
        assert!(matches!(outcome, BatchOutcome::Failed(error) if error.reason == Reason::TooLarge));
    }
    assert_eq!(fixture.loads_and_commits(), (0, 0));
    let repeated = format!("exists{}", " a".repeat(TXN_KEYS_MAX + 1));
    assert_eq!(execute(&fixture.executor, batch(&[&repeated])).await, done(0));
}

#[tokio::test(start_paused = true)]
async fn stopped_script_takes_only_its_own_writes_out_of_a_shared_commit() {
    let fixture = Fixture::new();
    let statements =
        ["", "string.rep('a', 2^29)", "", "for i = 1, 2 do redis.call('setrange', i, 5000000, 'x') end", ""];
    let scripts = statements.map(|statement| {
        fixture.script(&format!("local n = redis.call('incr', KEYS[1]) {statement} return n"), &["n"])
    });
    let outcomes = fixture.concurrently(scripts).await;
    assert_eq!([&outcomes[0], &outcomes[2], &outcomes[4]], [&done(1), &done(2), &done(3)]);
    for outcome in [&outcomes[1], &outcomes[3]] {
        assert!(matches!(outcome, BatchOutcome::Failed(error) if error.reason == Reason::TooLarge));
    }
    assert_eq!(fixture.state().value("1"), None);
}

#[tokio::test(start_paused = true)]
async fn time_of_a_script_is_taken_after_its_keys_are_loaded() {
    let fixture = Fixture::new();
    fixture.state().put("k", "1");
    let text = "local now = redis.call('time')[1] redis.call('set', 'k', now) return tonumber(now)";
    assert_eq!(fixture.eval(text, &["k"]).await, done(1001));
    assert_eq!(fixture.eval(text, &[]).await, done(1002));
    // An absent key that is only written needs no new time, which would lead this script to another key.
    assert_eq!(fixture.eval("redis.call('set', redis.call('time')[1], 1) return 1", &[]).await, done(1));
    assert_eq!(fixture.loads_and_commits(), (3, 3));
    // One that is read may have expired during its load.
    let text = "return redis.call('time')[1] + redis.call('exists', 'absent')";
    assert_eq!(fixture.eval(text, &[]).await, done(1004));
    assert_eq!(fixture.loads_and_commits(), (4, 3));
}

#[tokio::test(start_paused = true)]
async fn script_finds_exactly_the_keys_alive_that_are_due_after_its_time() {
    let check = "local wrong = 0 for at = 1000000, 1020000, 100 do \
        if (redis.call('exists', '{a}' .. at) == 1) ~= (at > now) then wrong = wrong + 1 end end \
        assert(wrong == 0, wrong) assert(now < 1020000, 'starved')";
    for lag_ms in [0, 3000] {
        for end in ["return 1", "return redis.call('incr', '{a}n')"] {
            let fixture = Fixture::with_deadlines((1_000_000..=1_020_000).step_by(100));
            fixture.state().lag_ms = lag_ms;
            assert_eq!(fixture.eval(&format!("{NOW} {check} {end}"), &[]).await, done(1), "{lag_ms} {end}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn ttl_counts_from_the_time_that_a_script_reads_before_or_after_it() {
    let ttl = "local ttl = redis.call('pttl', KEYS[1])";
    for reads in [format!("{NOW} {ttl}"), format!("{ttl} {NOW}")] {
        let fixture = Fixture::with_deadlines([2_000_000]);
        assert_eq!(
            fixture.eval(&format!("{reads} return now + ttl"), &["{a}2000000"]).await,
            done(2_000_000)
        );
        assert_eq!(fixture.loads_and_commits(), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn new_ttl_ends_at_the_time_that_a_script_knows_or_else_counts_from_the_commit() {
    let fixture = Fixture::with_deadlines([]);
    fixture.state().lag_ms = 70;
    let set = "redis.call('set', KEYS[1], 1, 'px', 50000)";
    let deadline_ms = || fixture.state().deadlines[&Bytes::from("a")];
    for end in [format!("{NOW} return now + 50000"), "return redis.call('pexpiretime', KEYS[1])".to_owned()] {
        let outcome = fixture.eval(&format!("{set} {end}"), &["a"]).await;
        assert_eq!(outcome, done(i64::try_from(deadline_ms()).unwrap()), "{end}");
    }
    assert_eq!(fixture.eval(&format!("{set} return redis.call('pttl', KEYS[1])"), &["a"]).await, done(50000));
    let now_ms = fixture.executor.now_ms();
    assert_eq!(deadline_ms(), now_ms - 70 + 50000);
}

#[tokio::test(start_paused = true)]
async fn ttl_counts_from_its_commit_although_another_client_asks_when_it_ends() {
    let remaining = format!("{NOW} return now + redis.call('pttl', 'a')");
    let keep = format!("{NOW} redis.call('incr', 'a') return 0");
    for set in ["redis.call('set', 'a', 1, 'px', 50000)", "redis.call('pexpire', 'a', 50000)"] {
        // The first load ends at 1,001,000 by the node's clock.
        for (other, reply) in [
            ("return redis.call('pexpiretime', 'a')", 1_050_930),
            ("return select(2, pcall(redis.call, 'pexpiretime', 'a'))", 1_050_930),
            ("redis.call('copy', 'a', 'b', 'replace') return redis.call('pexpiretime', 'b')", 1_050_930),
            (remaining.as_str(), 1_050_930),
            (keep.as_str(), 0),
        ] {
            let fixture = Fixture::new();
            fixture.state().lag_ms = 70;
            fixture.state().put("a", "1");
            let outcomes = fixture.concurrently([set, other].map(|text| fixture.script(text, &["a"]))).await;
            assert_eq!(outcomes[1], done(reply), "{set} {other}");
            assert_eq!(fixture.state().deadlines[&Bytes::from("a")], 1_050_930, "{set} {other}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scripts_that_renew_a_ttl_by_the_same_clock_share_a_commit() {
    for time in ["", NOW] {
        let fixture = Fixture::new();
        let text = format!("{time} local n = redis.call('incr', 'a') redis.call('expire', 'a', 9) return n");
        let outcomes = fixture.concurrently((0..3).map(|_| fixture.script(&text, &["a"]))).await;
        assert_eq!(outcomes, [1, 2, 3].map(done));
        assert_eq!(fixture.loads_and_commits(), (1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn skew_does_not_affect_a_script_that_reads_only_the_time_or_only_the_key() {
    let fixture = Fixture::with_deadlines([999_000]);
    fixture.state().lag_ms = 9000;
    assert_eq!(fixture.eval("return redis.call('pttl', KEYS[1])", &["{a}999000"]).await, done(8000));
    let overwrite = format!("{NOW} redis.call('set', KEYS[1], now) return 1");
    assert_eq!(fixture.eval(&overwrite, &["{a}999000"]).await, done(1));
    assert_eq!(fixture.loads_and_commits(), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn transaction_that_reads_the_time_fails_while_a_freeze_keeps_a_due_key_alive() {
    let fixture = Fixture::with_deadlines([999_000]);
    fixture.state().freeze_retry_ms = Some(0);
    let outcome = execute(&fixture.executor, batch(&["exists {a}999000", "time"])).await;
    assert!(
        matches!(&outcome, BatchOutcome::Failed(error) if error.message.contains("frozen")),
        "{outcome:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn script_that_is_too_slow_for_a_forecast_is_told_the_limit() {
    let fixture = Fixture::with_deadlines([]);
    fixture.state().after_load = Some(|state| state.loads += 2);
    let batches = [fixture.script(&format!("{NOW} return redis.call('incr', '{{a}}' .. now)"), &[])];
    let outcomes = Execution::new(&fixture.executor, &batches, Instant::now()).finish().await;
    assert!(
        matches!(&outcomes[0], BatchOutcome::Failed(error) if error.message.contains("within 2 seconds")),
        "{outcomes:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn script_whose_runs_stop_early_commits_although_it_names_a_key_by_the_time() {
    let fixture = Fixture::new();
    let large = Bytes::from(vec![0; 1 << 20]);
    let names: Vec<_> = (1..=33).map(|index| format!("{{a}}large{index}")).collect();
    for name in &names {
        fixture.state().put(name.clone(), large.clone());
    }
    // A load takes only a millisecond, and the clock also advances while the commit waits.
    fixture.state().after_load = Some(|state| {
        assert!(state.validations < 900, "the script starves");
        state.loads = 0;
        state.validations += 1;
    });
    let clock = async {
        for _ in 0..500 {
            sleep(Duration::from_millis(10)).await;
            fixture.state().validations += 1;
        }
    };
    let keys: Vec<_> = names.iter().map(String::as_str).collect();
    let text = "local n = redis.call('incr', '{a}' .. redis.call('time')[2]) for i = 1, 2e5 do end return n";
    let scripts = Box::pin(async {
        assert_eq!(fixture.eval(text, &[]).await, done(1), "too much work after a guess");
        assert_eq!(fixture.eval(text, &keys).await, done(1), "too many bytes to guess");
    });
    tokio::join!(scripts, clock);
}

#[tokio::test(start_paused = true)]
async fn script_beside_constant_writes_conflicts_once_and_then_reserves_its_key() {
    let fixture = Fixture::new();
    fixture.state().after_load = Some(|state| {
        assert!(state.loads < 10, "the script starves");
        if state.reserved.is_empty() {
            state.put("hot", "0");
        }
    });
    for (reply, attempts) in [(1, 2), (2, 3)] {
        assert_eq!(fixture.eval("return redis.call('incr', KEYS[1])", &["hot"]).await, done(reply));
        assert_eq!(fixture.loads_and_commits(), (attempts, attempts));
        sleep(Duration::from_millis(10)).await;
        assert!(fixture.state().reserved.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn window_that_conflicts_in_spite_of_reservations_is_split() {
    let fixture = Fixture::new();
    fixture.state().put("{a}", "0");
    // Like expiry, this ignores reservations.
    fixture.state().after_load = Some(|state| {
        assert!(state.loads < 20, "the window starves");
        state.put("{a}", "0");
    });
    let window = [batch(&["mget {a} {b}"]), batch(&["incr n"])];
    let values = Value::Array(vec![Value::bulk("0"), Value::Null]);
    assert_eq!(fixture.executor.execute(&window).await, [BatchOutcome::Done(vec![values])]);
    assert_eq!(fixture.state().value("n"), None);
}

#[tokio::test(start_paused = true)]
async fn script_that_writes_nothing_conflicts_only_once_and_reserves_nothing() {
    let fixture = Fixture::new();
    fixture.state().after_load = Some(|state| {
        assert!(state.loads < 20, "the script starves");
        assert!(state.reserved.is_empty());
        state.put("{a}", "0");
    });
    assert_eq!(fixture.eval("return #redis.call('mget', '{a}', '{b}')", &[]).await, done(2));
    assert_eq!(fixture.loads_and_commits(), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn script_that_writes_nothing_is_validated_before_the_last_run_of_its_retry() {
    let fixture = Fixture::new();
    for (key, value) in [("pointer", "old"), ("old", "1"), ("new", "2")] {
        fixture.state().put(key, value);
    }
    fixture.state().after_load = Some(|state| {
        state.put("pointer", "new");
        state.after_load = None;
    });
    // The microseconds of the time tell how many validations have preceded the run.
    let text = "return redis.call('get', redis.call('get', KEYS[1])) + redis.call('time')[2]";
    assert_eq!(fixture.eval(text, &["pointer"]).await, done(2002));
    assert_eq!(fixture.state().validations, 2);
}

#[tokio::test(start_paused = true)]
async fn window_waits_for_a_freeze_only_once() {
    for command in ["set {a} 1", "set {b} 1", "incrbyfloat {b} 1"] {
        let fixture = Fixture::new();
        fixture.wait_for_topology().await;
        let window = [batch(&["get {a}"]), batch(&[command]), batch(&[command])];
        fixture.state().freeze_retry_ms = Some(0);
        let outcomes = fixture.executor.execute(&window).await;
        assert_eq!(outcomes, [BatchOutcome::Done(vec![Value::Null])], "a refusal at once spares the read");
        fixture.state().freeze_retry_ms = Some(500);
        let outcomes =
            timeout(TIMEOUT_DEFAULT * 3 / 2, fixture.executor.execute(&window)).await.expect(command);
        assert!(matches!(&outcomes[2], BatchOutcome::Failed(error) if error.reason == Reason::ReadOnly));
    }
}

#[tokio::test(start_paused = true)]
async fn queues_are_separate_for_accounts_and_during_an_outage_for_groups() {
    let executor = Executor::new(silent_gateway());
    let first_claim = |caller: Caller, other_key: &str| {
        let request = request(&format!("rename {{a}} {other_key}"));
        let call = Call { caller, ..call() };
        let window = [Arc::new(AtomicBatch::new(call, 0, vec![request.into()]))];
        executor.queues().claims_of(&executor, &window)[0]
    };
    let admin = Caller::unrestricted;
    assert_eq!(first_claim(admin(), "{a}1"), first_claim(admin(), "{b}"));
    assert_ne!(first_claim(admin(), "{a}1"), first_claim(Caller::without_rights(), "{a}1"));
    execute(&executor, batch(&["incrbyfloat {b} 1"])).await;
    assert_ne!(first_claim(admin(), "{a}1"), first_claim(admin(), "{b}"));
    assert_eq!(first_claim(admin(), "{a}1"), first_claim(admin(), "{a}2"));
}

#[tokio::test(start_paused = true)]
async fn flush_splits_the_deletes_that_are_too_large_for_one_transaction() {
    let fixture = Fixture::new();
    let value = Bytes::from(vec![0; 4 << 20]);
    let names = ["{a}1", "{a}2", "{a}3", "{a}4", "{a}5"];
    for name in names {
        fixture.state().put(name, value.clone());
    }
    let keys = names.map(Bytes::from).to_vec();
    let result = crate::server::keyspace::delete_keys(fixture.executor.gateway(), &call(), keys).await;
    assert_eq!(result, (5, Ok(())));
    assert!(names.iter().all(|name| fixture.state().value(name).is_none()));
}
