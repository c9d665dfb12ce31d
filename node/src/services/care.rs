//! Leaders by hand, signs of life, and what the controller's leader makes of them: translates.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{
    CancelMove, ChangeReplicas, Code, Directory, Drain, GetCareResponse, GroupRecord, GroupState,
    HandOverRequest, HandOverResponse, Join, Leave, Move, MoveMany, NewGroup, Response,
    TransferLeaderRequest, get_care_response,
};
use flotilla_raft_store::{Group, MemberError};
use flotilla_shardctrler::api::{Answer, Cause, ConfigAnswer, Query};
use flotilla_shardctrler::placement::{self, Health};
use flotilla_shardctrler::{ShardCtrler, rebalance};
use flotilla_types::{ConfigNum, GroupId, MemberId, ShardId, StateMachine};
use tokio::time::{Instant, sleep};

use crate::caretaker::transfer::{self, NotDone};
use crate::caretaker::{self, Rules};
use crate::hosted::Hosted;
use crate::replicas::{Local, Replicas};

/// How long a transfer is tried that is refused: the group may be new, or between two leaders. Less than a client waits for its
/// first answer.
const REFUSED_MAX: Duration = Duration::from_secs(1);
/// Between two tries.
const REFUSED_PAUSE: Duration = Duration::from_millis(50);

/// Makes another replica lead a group, on the word of the controller's leader.
pub async fn transfer_leader(
    local: &Local,
    controller: &Group<ShardCtrler>,
    request: &TransferLeaderRequest,
) -> Response {
    let machine = controller.machine();
    let directory = machine.directory();
    let (gid, node) = (request.gid, request.node);
    let answer = |code: Code, message: String| Response {
        code: code.into(),
        message,
        config: machine.latest().num,
        revision: directory.revision,
        ..Response::default()
    };
    let group = directory.group(gid).filter(|group| group.state() != GroupState::TornDown);
    let Some(group) = group else {
        return answer(Code::NotFound, format!("gid: there is no group {gid}; see flotilla ctl groups"));
    };
    if let Err((code, message)) = check(local, directory.node(node).map(|record| record.drained), group, node)
    {
        return answer(code, message);
    }
    let began = Instant::now();
    let outcome = loop {
        match transfer::carry_out(local, group, node).await {
            Err(NotDone::Refused(_)) if began.elapsed() < REFUSED_MAX => sleep(REFUSED_PAUSE).await,
            outcome => break outcome,
        }
    };
    match outcome {
        Ok(()) => {
            local.beats.hold(gid);
            answer(Code::Ok, String::new())
        }
        Err(why) => answer(Code::Refused, format!("group {gid} is not led from node {node}: {why}")),
    }
}

fn check(local: &Local, drained: Option<bool>, group: &GroupRecord, node: u64) -> Result<(), (Code, String)> {
    let gid = group.gid;
    match drained {
        None => {
            return Err((Code::NotFound, format!("node: {node} never registered; see flotilla ctl nodes")));
        }
        Some(true) => {
            let message = format!("node: {node} is drained; undo that first: flotilla ctl undrain {node}");
            return Err((Code::Refused, message));
        }
        Some(false) => {}
    }
    if !group.is_on(node) {
        let on: Vec<String> = group.replicas.iter().map(|replica| replica.node.to_string()).collect();
        let message = format!(
            "node: group {gid} has no replica on node {node}; name one of {}, or add one: flotilla ctl add-replica {gid} {node}",
            on.join(", ")
        );
        return Err((Code::NotFound, message));
    }
    if local.beats.is_silent(node) {
        return Err((
            Code::Refused,
            format!("node: {}; bring it back, or name another one", silent(local, node)),
        ));
    }
    Ok(())
}

fn silent(local: &Local, node: u64) -> String {
    let seconds = local.beats.silence(node).as_secs();
    match local.beats.is_heard(node) {
        true => format!("node {node} is heard, but has not answered at its address for {seconds} s"),
        false => format!("node {node} has not been heard for {seconds} s"),
    }
}

/// The first of these nodes that is of no use to a group, and why, if the others are no majority.
fn missed(local: &Local, gid: u64, nodes: &[u64]) -> Option<(u64, String)> {
    let lack = |&node: &u64| match local.beats.has_stopped(node, gid) {
        true => Some((node, format!("its replica on node {node} has stopped (see flotilla status)"))),
        false => local.beats.is_silent(node).then(|| (node, silent(local, node))),
    };
    let away: Vec<_> = nodes.iter().filter_map(lack).collect();
    let has_majority = 2 * (nodes.len() - away.len()) > nodes.len();
    away.into_iter().next().filter(|_| !has_majority)
}

fn refused(machine: &ShardCtrler, message: String) -> Response {
    let (config, revision) = (machine.latest().num, machine.directory().revision);
    Response { code: Code::Refused.into(), message, config, revision, ..Response::default() }
}

/// Judges a wish by what the controller's leader hears of the nodes. What the state refuses anyway is left to it, and what it has done
/// already, too: the same request may come again.
pub type Judge<W> = fn(&Local, &Group<ShardCtrler>, &W) -> Option<Response>;

/// Why new groups that somebody asks for could not begin just now: most nodes of one are silent. If they never came back, it could
/// neither be changed nor leave. Or an old group without a majority would get shards, as all are made equal. What the state refuses
/// anyway is left to it.
pub fn cannot_begin(local: &Local, controller: &Group<ShardCtrler>, join: &Join) -> Option<Response> {
    let machine = controller.machine();
    let directory = machine.directory();
    let is_new = |group: &&NewGroup| {
        let known = directory.group(group.gid);
        known.is_none_or(|known| known.state() == GroupState::TornDown)
            && group.nodes.iter().all(|node| directory.node(*node).is_some())
    };
    let mut new = join.groups.iter().filter(is_new);
    if let Some((gid, (_, why))) =
        new.find_map(|group| Some((group.gid, missed(local, group.gid, &group.nodes)?)))
    {
        let message =
            format!("nodes: group {gid} would have no majority: {why}; bring it back, or name other nodes");
        return Some(refused(&machine, message));
    }
    if join.groups.is_empty() || !join.groups.iter().all(|group| is_new(&group)) {
        return None;
    }
    let all = machine.live().map(|group| group.gid).chain(join.groups.iter().map(|group| group.gid));
    let (gid, why) = unable_to_take(local, &machine, &rebalance(&machine.latest().shards, &all.collect()))?;
    let message = format!(
        "groups: group {gid} would get shards, too, and has no majority: {why}; bring it back, or let it leave first"
    );
    Some(refused(&machine, message))
}

/// Why a shard that somebody moves could not arrive just now: most nodes of its new owner are silent.
pub fn cannot_move(local: &Local, controller: &Group<ShardCtrler>, wish: &Move) -> Option<Response> {
    cannot_arrive(local, &controller.machine(), std::slice::from_ref(wish))
}

/// The same of several shards.
pub fn cannot_move_many(local: &Local, controller: &Group<ShardCtrler>, wish: &MoveMany) -> Option<Response> {
    let machine = controller.machine();
    if wish.base != machine.latest().num {
        return None;
    }
    cannot_arrive(local, &machine, &wish.moves)
}

fn cannot_arrive(local: &Local, machine: &ShardCtrler, moves: &[Move]) -> Option<Response> {
    let mut owners = machine.latest().shards.clone();
    for one in moves {
        *owners.get_mut(one.shard as usize)? = one.gid;
    }
    let (gid, why) = unable_to_take(local, machine, &owners)?;
    let message =
        format!("gid: group {gid} has no majority: {why}; bring it back, or name another group that has one");
    Some(refused(machine, message))
}

/// Why there is no move to take back: the shard's owner serves it. The state knows that only once *all* shards of that group have come to
/// rest; what it refuses anyway is left to it.
pub async fn cannot_cancel(
    local: &Local,
    controller: &Group<ShardCtrler>,
    request_id: u64,
    wish: &CancelMove,
) -> Option<Response> {
    // A new leader may not have applied yet what others were answered.
    controller.read(Query::Config(None)).await.ok()?;
    let machine = controller.machine();
    // Whoever repeats a request gets its answer, though the shard has come to rest by now.
    if machine.has_answered(request_id) {
        return None;
    }
    let (latest, shard) = (machine.latest(), ShardId(wish.shard));
    let gid = latest.owner(shard);
    if gid == GroupId::NOBODY {
        return None;
    }
    let owned = |num| {
        let found = controller.read_local(Query::Config(Some(ConfigNum(num))));
        matches!(found, Ok(Answer::Config(ConfigAnswer::Found(config))) if config.owner(shard) == gid)
    };
    // Whoever has not heard of the move yet may still serve the shard from an earlier stay.
    let has_come = |served: ConfigNum| (served.get()..latest.num).all(&owned);
    local.peers.serves(gid, latest.number(), shard, has_come).await.then(|| {
        let message = format!(
            "shard: {shard} is not moving: group {gid} serves it; to give it to another one: flotilla ctl move {shard} GID"
        );
        refused(&machine, message)
    })
}

/// Why the shards of groups that somebody lets go could not arrive just now.
pub fn cannot_leave(local: &Local, controller: &Group<ShardCtrler>, wish: &Leave) -> Option<Response> {
    let machine = controller.machine();
    let mut stay: BTreeSet<u64> = machine.live().map(|group| group.gid).collect();
    if !wish.gids.iter().all(|gid| stay.remove(gid)) {
        return None;
    }
    let owners = rebalance(&machine.latest().shards, &stay);
    let (gid, why) = unable_to_take(local, &machine, &owners)?;
    let message = format!(
        "gids: group {gid} would get shards and has no majority: {why}; bring it back, or let it leave, too"
    );
    Some(refused(&machine, message))
}

/// A group that would get a shard if these were the owners, though it has no majority, and why it has none.
fn unable_to_take(local: &Local, machine: &ShardCtrler, owners: &[u64]) -> Option<(u64, String)> {
    let changed = owners.iter().zip(&machine.latest().shards).filter(|(next, now)| next != now);
    let takers: BTreeSet<u64> = changed.map(|(next, _)| *next).collect();
    takers.into_iter().find_map(|gid| {
        let group = machine.directory().group(gid).filter(|group| group.state() == GroupState::Live)?;
        Some((gid, without_majority(local, machine.directory(), group)?))
    })
}

/// Why a group has no majority just now; none: it has one.
fn without_majority(local: &Local, directory: &Directory, group: &GroupRecord) -> Option<String> {
    let nodes: Vec<u64> = group.replicas.iter().map(|replica| replica.node).collect();
    if let Some((_, why)) = missed(local, group.gid, &nodes) {
        return Some(why);
    }
    // Replicas on new disks are heard, and have no vote until a majority of the old ones gives it to them.
    let wiped = group.change.as_ref().filter(|change| group.initialised && change.cause() == Cause::Wiped)?;
    let has_majority = placement::can_end(directory, group, |node| !local.beats.is_silent(node));
    (!has_majority).then(|| format!("too few others are left, and node {} has lost its disk", wiped.joins))
}

/// Why a change of a group's replicas that somebody asks for would do harm just now; what the state says of it is not looked at.
/// (If it comes to pass all the same, the group's leader waits until it does none.)
pub fn harm(local: &Local, controller: &Group<ShardCtrler>, change: &ChangeReplicas) -> Option<Response> {
    let machine = controller.machine();
    let directory = machine.directory();
    let group = directory.group(change.gid)?;
    let (gid, add, remove) = (change.gid, change.add, change.remove);
    if add != 0 && directory.node(add).is_some() && !group.is_on(add) && local.beats.is_silent(add) {
        let message = format!("add: {}; bring it back, or name another one", silent(local, add));
        return Some(refused(&machine, message));
    }
    // One that is under way may still be taken back.
    if group.change.is_none()
        && let Some(why) = without_majority(local, directory, group)
    {
        let message = format!("gid: group {gid} has no majority that could change it: {why}; bring it back");
        return Some(refused(&machine, message));
    }
    if add != 0 || !group.is_on(remove) || group.replicas.len() == 1 {
        return None;
    }
    let stay: Vec<u64> =
        group.replicas.iter().map(|replica| replica.node).filter(|node| *node != remove).collect();
    let (first, why) = missed(local, gid, &stay)?;
    let message = format!(
        "remove: without node {remove} group {gid} would have no majority: {why}; bring it back, or remove that replica instead: \
         flotilla ctl remove-replica {gid} {first}"
    );
    Some(refused(&machine, message))
}

/// Why a node that somebody drains could not be emptied just now: whoever could take one of its replicas is silent.
pub fn cannot_drain(local: &Local, controller: &Group<ShardCtrler>, wish: &Drain) -> Option<Response> {
    let machine = controller.machine();
    let (directory, node) = (machine.directory(), wish.node);
    if wish.undo || directory.node(node)?.drained {
        return None;
    }
    let there = directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    let (gid, taker) = there.filter(|group| group.is_on(node)).find_map(|group| {
        let takers: Vec<u64> = directory.takers(group).map(|record| record.node).collect();
        let nobody = takers.iter().all(|taker| local.beats.is_silent(*taker));
        takers.first().filter(|_| nobody).map(|taker| (group.gid, *taker))
    })?;
    let message = format!(
        "node: no node that is in touch can take the replica of group {gid} on node {node}: {}; bring it back, or start another node, and retry, \
         or give the replica up first: flotilla ctl remove-replica {gid} {node}",
        silent(local, taker)
    );
    Some(refused(&machine, message))
}

/// Hands over a group that this node leads.
pub async fn hand_over(replicas: &Replicas, request: &HandOverRequest) -> HandOverResponse {
    let life = (request.gid, request.incarnation);
    let hosted = replicas.all().into_iter().find(|(id, _)| (id.gid.get(), id.incarnation.get()) == life);
    match hosted.map(|(_, hosted)| hosted) {
        Some(Hosted::Controller(group)) => hand(&group, request.member).await,
        Some(Hosted::Shards(group)) => hand(&group, request.member).await,
        None => elsewhere(None),
    }
}

async fn hand<M: StateMachine>(group: &Group<M>, member: u64) -> HandOverResponse {
    let leads =
        |leader: Option<flotilla_raft_store::Leader>| elsewhere(leader.map(|(_, peer)| peer.node.get()));
    if !group.is_leader() {
        let done = group.leader().is_some_and(|(leader, _)| leader.get() == member);
        return HandOverResponse { done, ..leads(group.leader()) };
    }
    let refused = |refusal: String| HandOverResponse { refusal, ..HandOverResponse::default() };
    let member = MemberId(member);
    let done = if member.get() == 0 { group.hand_over().await } else { group.transfer_leader(member).await };
    let is_other = |(leader, _): (MemberId, _)| member.get() != 0 && leader != member;
    match done {
        // On a busy machine somebody else may have been elected meanwhile: that one is asked next.
        Ok(true) if group.leader().is_some_and(is_other) => leads(group.leader()),
        Ok(true) => HandOverResponse { done: true, ..HandOverResponse::default() },
        Ok(false) => {
            HandOverResponse { tried: true, ..refused("it did not take over in time; retry".to_owned()) }
        }
        Err(MemberError::NotLeader { leader }) => leads(leader),
        Err(error) => refused(error.to_string()),
    }
}

fn elsewhere(leader: Option<u64>) -> HandOverResponse {
    HandOverResponse { elsewhere: true, leader_node: leader.unwrap_or(0), ..HandOverResponse::default() }
}

/// What is known of the nodes' lives.
pub fn care(local: &Local, controller: &Group<ShardCtrler>) -> GetCareResponse {
    let machine = controller.machine();
    let directory = machine.directory();
    let rules = Rules::of(directory, &local.options.settings);
    let health = caretaker::health(local, directory);
    let there = || directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    let led = local.beats.led(there(), |_| None);
    let node = |(node, health): (&u64, &Health)| {
        let name = match health {
            Health::Alive => "alive",
            Health::Away => "away",
            Health::Lost => "lost",
        };
        get_care_response::Node {
            node: *node,
            silent_ms: u64::try_from(local.beats.silence(*node).as_millis()).unwrap_or(u64::MAX),
            health: name.to_owned(),
            leads: count(led.values().filter(|led| led.node == *node)),
            replicas: count(there().filter(|group| group.is_on(*node))),
            stopping: local.beats.is_stopping(*node),
        }
    };
    GetCareResponse {
        leader: None,
        nodes: health.iter().map(node).collect(),
        obstacles: local.beats.obstacles(),
        node_lost_after_ms: u64::try_from(rules.node_lost_after.as_millis()).unwrap_or(u64::MAX),
        replica_changes_max: u32::try_from(rules.replica_changes_max).unwrap_or(u32::MAX),
    }
}

fn count<T>(things: impl Iterator<Item = T>) -> u32 {
    u32::try_from(things.count()).unwrap_or(u32::MAX)
}
