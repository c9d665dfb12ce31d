//! The liveness table: the latest heartbeat of each node, in the memory of the controller's leader.
//!
//! The table is not replicated. A new leader starts with an empty one, and gives every node time to send a
//! heartbeat before it considers the node down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Beat, GroupRecord, beat};
use flotilla_raft_store::LEADER_LAG_MAX;
use flotilla_shardctrler::leadership::Led;
use flotilla_shardctrler::placement::Health;
use flotilla_types::GroupId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a node may be silent and still count as alive: a few beats.
const AWAY_AFTER: Duration = Duration::from_secs(5);
/// How long a replica that did not take over is left in peace: each attempt costs its group a leader for a moment.
const REST: Duration = Duration::from_secs(60);
/// How long beats may still tell of the time before a transfer: until the next one of every node, and one more for those under way.
const OUTDATED_FOR: Duration = Duration::from_secs(2);
/// How long a leader that somebody asked for by hand stays where it is.
const HOLD: Duration = Duration::from_secs(600);

/// What was heard; cheap to clone.
#[derive(Clone, Default)]
pub struct Liveness(Arc<Mutex<Heard>>);

#[derive(Default)]
struct Heard {
    /// Since when this node leads the controller.
    since: Option<Instant>,
    nodes: BTreeMap<u64, (Instant, Beat)>,
    /// What those beats say that their nodes lead: gid, incarnation, node, and the place in the beat. Each look asks for the leader of every
    /// group several times.
    claims: BTreeSet<(u64, u64, u64, usize)>,
    /// Nodes that are heard and do not answer when they are called back ([`super::reachability`]), since when. That counts as silence.
    unreached: BTreeMap<u64, Instant>,
    held: BTreeMap<u64, Instant>,
    /// When a group's leader was moved, and to which node.
    moved: BTreeMap<u64, (Instant, u64)>,
    /// When a group's replica on a node was last asked to lead, in vain.
    failed: BTreeMap<(u64, u64), Instant>,
    obstacles: Vec<String>,
}

impl Heard {
    fn silence(&self, node: u64) -> Duration {
        let heard = self.nodes.get(&node).map(|(at, _)| *at).or(self.since);
        let earliest = heard.iter().chain(self.unreached.get(&node)).min();
        earliest.map_or(Duration::ZERO, Instant::elapsed)
    }

    /// The beat of a node that is alive.
    fn present(&self, node: u64) -> Option<&Beat> {
        self.nodes.get(&node).filter(|(at, _)| at.elapsed() <= AWAY_AFTER).map(|(_, beat)| beat)
    }

    /// Who leads a group: of two who say so, the one of the later term.
    fn leader(&self, gid: u64, incarnation: u64) -> Option<(u64, &beat::Group)> {
        let claims = self.claims.range((gid, incarnation, 0, 0)..=(gid, incarnation, u64::MAX, usize::MAX));
        let leads = claims.filter_map(|(.., node, at)| Some((*node, self.present(*node)?.groups.get(*at)?)));
        leads.max_by_key(|(_, group)| group.term)
    }
}

fn claims(beat: &Beat) -> impl Iterator<Item = (u64, u64, u64, usize)> {
    let led = beat.groups.iter().enumerate().filter(|(_, group)| group.leads);
    led.map(|(at, group)| (group.gid, group.incarnation, beat.node, at))
}

impl Liveness {
    /// This node leads the controller from now on.
    pub fn begin(&self) {
        *self.0.lock() = Heard { since: Some(Instant::now()), ..Heard::default() };
    }

    /// A node was heard.
    pub fn note(&self, beat: Beat) {
        let mut heard = self.0.lock();
        if let Some((_, before)) = heard.nodes.remove(&beat.node) {
            for claim in claims(&before) {
                heard.claims.remove(&claim);
            }
        }
        heard.claims.extend(claims(&beat));
        heard.nodes.insert(beat.node, (Instant::now(), beat));
    }

    /// Whether a node has said lately that it is alive.
    pub fn is_heard(&self, node: u64) -> bool {
        self.0.lock().present(node).is_some()
    }

    /// These nodes, and no others, did not answer when they were called back.
    pub fn set_unreached(&self, nodes: impl Iterator<Item = u64>) {
        let mut heard = self.0.lock();
        let since = |node| (node, heard.unreached.get(&node).copied().unwrap_or_else(Instant::now));
        heard.unreached = nodes.map(since).collect();
    }

    /// How long a node has been silent, or out of reach.
    pub fn silence(&self, node: u64) -> Duration {
        self.0.lock().silence(node)
    }

    /// Whether a node has been silent, or out of reach, for too long to be asked for anything.
    pub fn is_silent(&self, node: u64) -> bool {
        self.silence(node) > AWAY_AFTER
    }

    /// Whether this node has led the controller for too short a time to know how these nodes are: some have yet to be heard.
    pub fn is_early(&self, mut nodes: impl Iterator<Item = u64>) -> bool {
        let heard = self.0.lock();
        nodes.any(|node| !heard.nodes.contains_key(&node) && heard.silence(node) <= AWAY_AFTER)
    }

    /// How a node is, if it is given up after `lost_after` of silence (0: never).
    pub fn health(&self, node: u64, lost_after: Duration) -> Health {
        let heard = self.0.lock();
        match heard.silence(node) {
            _ if heard.present(node).is_some() && !heard.unreached.contains_key(&node) => Health::Alive,
            silence if !lost_after.is_zero() && silence >= lost_after => Health::Lost,
            _ => Health::Away,
        }
    }

    /// Whether a node is about to stop.
    pub fn is_stopping(&self, node: u64) -> bool {
        self.0.lock().present(node).is_some_and(|beat| beat.stopping)
    }

    /// Whether a node says that its replica of a group has stopped.
    pub fn has_stopped(&self, node: u64, gid: u64) -> bool {
        self.0.lock().present(node).is_some_and(|beat| beat.stopped.contains(&gid))
    }

    /// The node that leads a group, as far as was heard.
    pub fn leader(&self, group: &GroupRecord) -> Option<u64> {
        self.0.lock().leader(group.gid, group.incarnation).map(|(node, _)| node)
    }

    /// Who leads each of these groups, and what that costs. Of a leader that was just moved beats are not believed: if only the old one's
    /// is new, nobody would lead, and a balance that is good would look uneven.
    pub fn led<'g>(
        &self,
        groups: impl Iterator<Item = &'g GroupRecord>,
        cost: impl Fn(&GroupRecord) -> Option<u64>,
    ) -> BTreeMap<u64, Led> {
        let heard = self.0.lock();
        let led = |group: &GroupRecord| {
            let node = match heard.moved.get(&group.gid) {
                Some((at, node)) if at.elapsed() <= OUTDATED_FOR => *node,
                _ => heard.leader(group.gid, group.incarnation)?.0,
            };
            Some((group.gid, Led { node, load: cost(group) }))
        };
        groups.filter_map(led).collect()
    }

    /// Whether the replica of a group on a node could lead it at once: its leader hears it, it is hardly behind, and it has not just
    /// failed to. None could while the leader brings a member up to date: that would begin anew.
    pub fn is_fit(&self, group: &GroupRecord, node: u64) -> bool {
        let heard = self.0.lock();
        let member = group.replicas.iter().find(|replica| replica.node == node).map(|replica| replica.member);
        let Some((member, (_, leader))) = member.zip(heard.leader(group.gid, group.incarnation)) else {
            return false;
        };
        let close = leader.lags.get(&member).is_some_and(|lag| *lag <= LEADER_LAG_MAX);
        let rests = heard.failed.get(&(group.gid, node)).is_some_and(|at| at.elapsed() <= REST);
        close && !rests && !leader.fills && heard.present(node).is_some_and(|beat| !beat.stopping)
    }

    /// A group's replica on a node was asked to lead and does.
    pub fn moved(&self, gid: u64, node: u64) {
        let mut heard = self.0.lock();
        heard.moved.retain(|_, (at, _)| at.elapsed() <= OUTDATED_FOR);
        heard.moved.insert(gid, (Instant::now(), node));
    }

    /// A group's replica on a node was asked to lead and does not.
    pub fn failed(&self, gid: u64, node: u64) {
        let mut heard = self.0.lock();
        heard.failed.retain(|_, at| at.elapsed() <= REST);
        heard.failed.insert((gid, node), Instant::now());
    }

    /// Somebody asked for this group's leader: it stays for a while.
    pub fn hold(&self, gid: u64) {
        self.0.lock().held.insert(gid, Instant::now());
    }

    /// The groups whose leaders stay: those that somebody asked for; and the controller, while its next leader would forget that, or for how
    /// long one of these nodes has been silent.
    pub fn held(&self, mut nodes: impl Iterator<Item = u64>) -> BTreeSet<u64> {
        let mut heard = self.0.lock();
        heard.held.retain(|_, at| at.elapsed() <= HOLD);
        let remembers = !heard.held.is_empty() || nodes.any(|node| heard.silence(node) > AWAY_AFTER);
        heard.held.keys().copied().chain(remembers.then_some(GroupId::CONTROLLER.get())).collect()
    }

    /// Why something that should be done cannot be.
    pub fn obstacles(&self) -> Vec<String> {
        self.0.lock().obstacles.clone()
    }

    /// Takes note of it; says whether that is news.
    pub fn set_obstacles(&self, obstacles: &[String]) -> bool {
        let mut heard = self.0.lock();
        let news = heard.obstacles != obstacles;
        heard.obstacles = obstacles.to_vec();
        news
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::Replica;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_latest_word_of_a_living_node_says_who_leads() {
        let liveness = Liveness::default();
        let say = |node, gid, term, leads| {
            let groups = vec![beat::Group { gid, term, leads, ..beat::Group::default() }];
            liveness.note(Beat { node, groups, ..Beat::default() });
        };
        let leader = || liveness.leader(&GroupRecord { gid: 7, ..GroupRecord::default() });
        say(1, 7, 5, true);
        say(2, 7, 4, true);
        assert_eq!(leader(), Some(1), "of the later term");
        say(1, 8, 9, true);
        assert_eq!(leader(), Some(2), "node 1 leads another group now");
        tokio::time::advance(2 * AWAY_AFTER).await;
        assert_eq!(leader(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_was_moved_counts_at_its_new_node_until_beats_can_say_so() {
        let liveness = Liveness::default();
        let say = |node, term, leads| {
            let groups = vec![beat::Group { gid: 7, term, leads, ..beat::Group::default() }];
            liveness.note(Beat { node, groups, ..Beat::default() });
        };
        let group = GroupRecord { gid: 7, ..GroupRecord::default() };
        let leader = || liveness.led([&group].into_iter(), |_| None).get(&7).map(|led| led.node);
        say(1, 5, true);
        say(2, 5, false);
        liveness.moved(7, 2);
        assert_eq!(leader(), Some(2), "both beats are old");
        say(1, 6, false);
        assert_eq!(leader(), Some(2), "one is");
        tokio::time::advance(OUTDATED_FOR + Duration::from_millis(1)).await;
        say(3, 7, true);
        assert_eq!(leader(), Some(3), "beats count again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_waits_for_all_nodes_but_not_for_long() {
        let liveness = Liveness::default();
        liveness.begin();
        liveness.note(Beat { node: 1, ..Beat::default() });
        assert!(!liveness.is_early(1..=1) && liveness.is_early(1..=2));
        tokio::time::advance(2 * AWAY_AFTER).await;
        assert!(!liveness.is_early(1..=2), "node 2 is silent");
    }

    #[tokio::test(start_paused = true)]
    async fn the_controller_stays_while_its_leader_has_something_to_remember() {
        let liveness = Liveness::default();
        liveness.begin();
        assert_eq!(liveness.held(1..=2), BTreeSet::new());
        liveness.hold(7);
        assert_eq!(liveness.held(1..=2), [0, 7].into());
        tokio::time::advance(2 * HOLD).await;
        liveness.note(Beat { node: 1, ..Beat::default() });
        assert_eq!(liveness.held(1..=1), BTreeSet::new());
        assert_eq!(liveness.held(1..=2), [0].into(), "node 2 is silent");
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_stays_while_it_fills_a_member() {
        let liveness = Liveness::default();
        let replicas = vec![Replica { node: 2, member: 12, ..Replica::default() }];
        let group = GroupRecord { gid: 7, replicas, ..GroupRecord::default() };
        liveness.note(Beat { node: 2, ..Beat::default() });
        for fills in [false, true] {
            let own =
                beat::Group { gid: 7, leads: true, lags: [(12, 0)].into(), fills, ..beat::Group::default() };
            liveness.note(Beat { node: 1, groups: vec![own], ..Beat::default() });
            assert_eq!(liveness.is_fit(&group, 2), !fills);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_did_not_take_over_is_not_asked_again_at_once() {
        let liveness = Liveness::default();
        let replicas = [1, 2, 3].map(|node| Replica { node, member: 10 + node, ..Replica::default() });
        let group = GroupRecord { gid: 7, replicas: replicas.into(), ..GroupRecord::default() };
        let hear = || {
            for node in 1..=3 {
                let lags = [(12, 0), (13, 5)].into();
                let own = beat::Group {
                    gid: 7,
                    member: 10 + node,
                    leads: node == 1,
                    lags,
                    ..beat::Group::default()
                };
                liveness.note(Beat { node, groups: vec![own], ..Beat::default() });
            }
        };
        hear();
        assert!(liveness.is_fit(&group, 2) && liveness.is_fit(&group, 3));
        liveness.failed(7, 2);
        assert!(!liveness.is_fit(&group, 2));
        assert!(liveness.is_fit(&group, 3), "another one may lead");
        tokio::time::advance(REST + Duration::from_secs(1)).await;
        hear();
        assert!(liveness.is_fit(&group, 2), "it had time to recover");
    }
}
