//! Node 4, which has no replica, forwards its clients' commands to node 3, the *home*. One of the two fails
//! while they are in flight. Every command must take effect once, and its client must get the reply.
//!
//! The keys with the first hashtag are in group 1, which node 3 leads. Node 2 leads group 2.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_sim::failover::{Change, NodeFault, Round, end_faults};
use flotilla_sim::host::Crash;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::net::HostId;
use flotilla_sim::observe::{self, Digests};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, ShardId};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::keyspace::Connection;
use crate::scripted::{self, SECOND};

const SHARDS: u32 = 4;
const HOME: HostId = 3;
const SENDER: HostId = 4;
/// After this time, redis-py times out and resends the command.
const REDIS_PY_TIMEOUT: Duration = Duration::from_secs(5);
/// Long enough for a few commits, and too short for a node to suspect another.
const SETTLE: Duration = Duration::from_millis(100);
const HOME_FAULTS: [NodeFault; 4] =
    [NodeFault::Pause, NodeFault::CutOff, NodeFault::Crash(Crash::Kill), NodeFault::Crash(Crash::PowerCut)];
const SCRIPT: &str = "\"redis.call('hincrby', KEYS[1], 'script', 1) \
                      return redis.call('hincrby', KEYS[2], 'script', 1)\"";

/// How far the commands have come when the node fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Moment {
    /// The home has not read them.
    Unread,
    /// The home has executed them, but no other node has heard of that.
    BeforeCommit,
    /// The home has committed them, but the sender has no reply.
    AfterCommit,
}

const MOMENTS: [Moment; 3] = [Moment::Unread, Moment::BeforeCommit, Moment::AfterCommit];

/// Commands for one connection, and the lines of their replies, apart from lengths.
struct Request {
    commands: String,
    replies: String,
}

struct Scenario<'a> {
    world: &'a Arc<World>,
    client: &'a Client,
    /// The description of the case, for failures.
    name: String,
    hashtags: [String; 2],
    /// The connections to the sender, with the replies that they wait for.
    pending: Vec<(Connection, Request)>,
}

fn plan() -> SimPlan {
    scripted::plan(4, SHARDS, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])])
}

async fn place_leaders(world: &Arc<World>, client: &Client) {
    scripted::converge(world, client).await;
    Box::pin(scripted::place_leader(world, client, 1, HOME)).await;
    Box::pin(scripted::place_leader(world, client, 2, 2)).await;
}

/// Returns a shard of each group.
async fn shards(client: &Client) -> [u32; 2] {
    let config = client.admin().query(None).await.expect("a reply").config.expect("a config");
    [1, 2].map(|gid| config.shards.iter().position(|owner| *owner == gid).expect("a shard") as u32)
}

/// Runs `script` in a new cluster in which the keys are contended, and two clients of the sender are blocked.
fn with_scenario(name: String, script: impl AsyncFnOnce(&mut Scenario<'_>)) {
    scripted::with_cluster(plan(), async |world, client| {
        Box::pin(place_leaders(&world, &client)).await;
        let hashtags = shards(&client).await.map(|shard| key_in_shard("tag", shard, SHARDS));
        let mut scenario = Scenario { world: &world, client: &client, name, hashtags, pending: Vec::new() };
        Box::pin(scenario.contend_for("HINCRBY {1}hash other 1")).await;
        Box::pin(scenario.contend_for("LPUSH {1}jobs other")).await;
        scenario.expect("DEL {1}jobs", ":1").await;
        scenario.send("BRPOP {1}jobs 0", "{1}jobs job").await;
        scenario.send("BLMOVE {1}jobs {1}taken RIGHT LEFT 0", "job").await;
        sleep(2 * SECOND).await;
        Box::pin(script(&mut scenario)).await;
    });
}

/// Reads the lines of a reply apart from lengths, until there are `count` or the connection is `closed`.
async fn read_lines(connection: &mut Connection, count: usize) -> String {
    let mut lines = Vec::new();
    while lines.len() < count {
        match connection.read_line().await {
            line if line.is_empty() => return format!("{} closed", lines.join(" ")),
            line if line.starts_with('-') => return format!("{} {line}", lines.join(" ")),
            line if line.starts_with(['*', '$']) && !line.ends_with("-1") => {}
            line => lines.push(line),
        }
    }
    lines.join(" ")
}

impl Scenario<'_> {
    /// Replaces `{1}` and `{2}` with the hashtags, and semicolons with line ends.
    fn expand(&self, text: &str) -> String {
        let [first, second] = self.hashtags.each_ref().map(|tag| format!("{{{tag}}}"));
        text.replace("{1}", &first).replace("{2}", &second).replace("; ", "\r\n")
    }

    /// Sends `command` through several nodes at once, so that those forward further writes of its key. The
    /// sender then also has a receipt for each of them, which it could not create while the home is silent.
    async fn contend_for(&self, command: &str) {
        let clients = [1, 2].into_iter().chain([SENDER; 12]).map(async |node| {
            let mut connection = Connection::open(self.world, node).await;
            for _ in 0..5 {
                assert!(connection.run(&self.expand(command)).await.starts_with(':'));
            }
        });
        join_all(clients).await;
    }

    async fn send(&mut self, commands: &str, replies: &str) {
        let request = Request { commands: self.expand(commands), replies: self.expand(replies) };
        let mut connection = Connection::open(self.world, SENDER).await;
        connection.send(&request.commands).await;
        self.pending.push((connection, request));
    }

    /// Sends a write of every form, and lets them come as far as `moment`. That blocks links of the home.
    async fn send_writes(&mut self, moment: Moment) {
        match moment {
            Moment::Unread => self.world.pause(HOME),
            Moment::BeforeCommit => NodeFault::CannotSend.inject(self.world, HOME),
            Moment::AfterCommit => self.world.net.block(HOME, SENDER),
        }
        self.send("HSET {1}hash set early", ":1").await;
        self.send("HINCRBY {1}hash single 1", ":1").await;
        // The jobs are equal, because blocked clients queue up in a new order at a new leader.
        self.send("LPUSH {1}jobs job job job", ":3").await;
        let multi = "MULTI; HINCRBY {1}hash multi 1; HINCRBY {2}hash multi 1; EXEC";
        self.send(multi, "+OK +QUEUED +QUEUED :1 :1").await;
        self.send(&format!("EVAL {SCRIPT} 2 {{1}}hash {{2}}hash"), ":1").await;
        let pipeline = "HINCRBY {1}hash piped 1; HINCRBY {2}hash piped 1; HINCRBY {1}hash piped 1";
        self.send(pipeline, ":1 :1 :2").await;
        sleep(SETTLE).await;
        if moment == Moment::AfterCommit {
            self.expect("HMGET {1}hash single multi script; LRANGE {1}taken 0 -1", "1 1 1 job").await;
        }
        for (connection, request) in &mut self.pending[..5] {
            let early = timeout(Duration::ZERO, connection.read_line()).await;
            assert!(early.is_err(), "{}: `{}` was not forwarded", self.name, request.commands);
        }
    }

    /// Asserts that node 1 gives `replies` to `commands`.
    async fn expect(&self, commands: &str, replies: &str) {
        let mut connection = Connection::open(self.world, 1).await;
        connection.send(&self.expand(commands)).await;
        let read = timeout(REDIS_PY_TIMEOUT, read_lines(&mut connection, replies.split(' ').count())).await;
        assert_eq!(read.as_deref(), Ok(replies), "{}: {commands}", self.name);
    }

    /// Asserts that all clients of the sender get their replies before redis-py would resend.
    async fn expect_replies(&mut self) {
        let deadline = Instant::now() + REDIS_PY_TIMEOUT - SETTLE;
        for (connection, Request { commands, replies }) in &mut self.pending {
            let read = timeout_at(deadline, read_lines(connection, replies.split(' ').count())).await;
            assert_eq!(read.as_ref(), Ok(&*replies), "{}: {commands}", self.name);
        }
    }

    /// Writes again, lets the home return, and asserts that no earlier command takes effect a second time.
    async fn expect_no_late_effect(&mut self) {
        let overwrite = self.expand("HSET {1}hash set later");
        assert_eq!(self.pending[2].0.run(&overwrite).await, ":0", "{}", self.name);
        end_faults(self.world, HOME).await;
        // A client that the home still took for blocked would pop one of these.
        self.expect("LPUSH {1}jobs later later", ":3").await;
        sleep(5 * SECOND).await;
        self.expect("HMGET {1}hash set single multi script piped", "later 1 1 1 2").await;
        self.expect("HMGET {2}hash multi script piped", "1 1 1").await;
        self.expect("LRANGE {1}jobs 0 -1; LRANGE {1}taken 0 -1; PING", "later later job job +PONG").await;
        for (connection, _) in &mut self.pending {
            assert_eq!(connection.run("PING").await, "+PONG", "{}", self.name);
        }
    }

    /// Moves the shard of the first hashtag to group 2, while the sender hears from no node.
    async fn move_shard(&self) {
        scripted::separate(self.world, &[SENDER], &[1, 2]);
        let [shard, _] = shards(self.client).await;
        Box::pin(self.client.admin().move_shard(ShardId(shard), GroupId(2))).await.expect("a move");
        let is_moved = || {
            let views = observe::poll_nodes(self.world, Digests::Skip);
            let (_, target) = observe::find_leader(&views, 2)?;
            target.shards.iter().any(|it| it.shard == shard && it.phase == "serving").then_some(())
        };
        scripted::wait_until("group 2 serves the shard", is_moved).await;
        for node in [1, 2] {
            self.world.net.heal(SENDER, node);
            self.world.net.heal(node, SENDER);
        }
    }
}

/// Runs `script` for each fault of the home at each moment.
fn for_each_case(script: impl AsyncFn(&mut Scenario<'_>, NodeFault, Moment)) {
    for fault in HOME_FAULTS {
        for moment in MOMENTS {
            with_scenario(format!("{fault:?} {moment:?}"), async |scenario| {
                Box::pin(script(scenario, fault, moment)).await;
                scenario.expect_replies().await;
                Box::pin(scenario.expect_no_late_effect()).await;
            });
        }
    }
}

#[test]
fn commands_apply_once_if_a_home_fails_that_leads() {
    for_each_case(async |scenario, fault, moment| {
        scenario.send_writes(moment).await;
        fault.inject(scenario.world, HOME);
    });
}

#[test]
fn commands_apply_once_if_a_home_fails_that_no_longer_leads() {
    for_each_case(async |scenario, fault, moment| {
        Box::pin(scenario.client.admin().transfer_leader(GroupId(1), 1)).await.expect("a transfer");
        assert_eq!(scripted::leader(scenario.world, 1), 1);
        scenario.send_writes(moment).await;
        fault.inject(scenario.world, HOME);
    });
}

#[test]
fn commands_apply_once_if_their_shard_moves_after_the_home_has_failed() {
    for_each_case(async |scenario, fault, moment| {
        scenario.send_writes(moment).await;
        fault.inject(scenario.world, HOME);
        Box::pin(scenario.move_shard()).await;
    });
}

#[test]
fn commands_apply_once_if_the_home_returns_at_any_time() {
    for moment in MOMENTS {
        for pause_ms in [300, 600, 1_200, 2_100] {
            with_scenario(format!("{pause_ms} ms {moment:?}"), async |scenario| {
                scenario.send_writes(moment).await;
                scenario.world.pause(HOME);
                sleep(Duration::from_millis(pause_ms)).await;
                end_faults(scenario.world, HOME).await;
                scenario.expect_replies().await;
                Box::pin(scenario.expect_no_late_effect()).await;
            });
        }
    }
}

/// The pause is too short for the network to reset the clients' connections.
#[test]
fn commands_apply_once_if_the_sender_pauses() {
    for moment in MOMENTS {
        with_scenario(format!("{moment:?}"), async |scenario| {
            scenario.send_writes(moment).await;
            end_faults(scenario.world, HOME).await;
            scenario.world.pause(SENDER);
            sleep(Duration::from_millis(1_500)).await;
            scenario.world.resume(SENDER);
            scenario.expect_replies().await;
            Box::pin(scenario.expect_no_late_effect()).await;
        });
    }
}

#[test]
fn home_that_returns_commits_nothing_for_clients_that_have_left() {
    for moment in [Moment::Unread, Moment::BeforeCommit] {
        with_scenario(format!("{moment:?}"), async |scenario| {
            scenario.send_writes(moment).await;
            scenario.world.pause(HOME);
            scenario.pending.clear();
            sleep(REDIS_PY_TIMEOUT).await;
            scenario.expect("FLUSHDB; LPUSH {1}jobs later", "+OK :1").await;
            end_faults(scenario.world, HOME).await;
            sleep(5 * SECOND).await;
            scenario.expect("EXISTS {1}hash {2}hash {1}taken; LLEN {1}jobs", ":0 :1").await;
        });
    }
}

mod full {
    use super::*;

    /// The wait outlasts every time limit of forwarding.
    #[test]
    fn pop_that_has_been_blocked_for_minutes_survives_a_failure_of_the_home() {
        with_scenario("a long wait".to_owned(), async |scenario| {
            sleep(630 * SECOND).await;
            // The sender has forgotten that the keys are contended.
            Box::pin(scenario.contend_for("LREM {1}jobs 0 other")).await;
            Box::pin(scenario.contend_for("HINCRBY {1}hash other 1")).await;
            scenario.send_writes(Moment::AfterCommit).await;
            scenario.world.pause(HOME);
            scenario.expect_replies().await;
            Box::pin(scenario.expect_no_late_effect()).await;
        });
    }
}

/// Runs a round of the failover phase with the default settings and redis-py's timeout.
async fn run_round(
    world: &Arc<World>,
    client: &Client,
    victim: HostId,
    fault: NodeFault,
    change: Option<Change>,
) {
    Box::pin(place_leaders(world, client)).await;
    let round = Round {
        seed: world.stopwatch.now_ns(),
        shards: shards(client).await,
        victim,
        victim_has_clients: victim == SENDER,
        fault,
        duration: REDIS_PY_TIMEOUT + SECOND,
        change,
        client_timeout: REDIS_PY_TIMEOUT,
    };
    assert_eq!(Box::pin(round.run(world, client)).await, Ok(()));
}

#[test]
fn resending_clients_notice_no_fault_of_the_home_or_of_another_sender() {
    scripted::with_cluster(plan(), async |world, client| {
        Box::pin(run_round(&world, &client, HOME, NodeFault::CutOff, None)).await;
        Box::pin(run_round(&world, &client, HOME, NodeFault::Pause, Some(Change::Leader(1)))).await;
        Box::pin(run_round(&world, &client, SENDER, NodeFault::Pause, None)).await;
        assert!(world.counts().contains_key("redis_failover_resends"), "no client of the sender has resent");
    });
}

#[test]
fn resending_clients_notice_no_pause_of_the_leader_before_an_upgrade_is_finalized() {
    scripted::with_cluster(SimPlan { upgrade: true, ..plan() }, async |world, client| {
        Box::pin(run_round(&world, &client, HOME, NodeFault::Pause, None)).await;
    });
}
