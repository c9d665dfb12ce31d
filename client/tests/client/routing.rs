//! Finding the group and replica that answers: hints, beliefs, dead nodes, new configurations.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::fake::{Act, Node, World, closed_port, connect, hinted, ok, options, refuse, try_connect};
use flotilla_client::{Client, Kind, ScanOptions, ScanRange};
use flotilla_proto::ctrl_v1::GroupState;
use flotilla_proto::kv_v1::{Code, Hint};

#[tokio::test]
async fn a_leader_hint_is_followed_and_remembered() {
    let world = World::new();
    let (follower, leader) = (world.start(1).await, world.start(2).await);
    world.group(1, &[&follower, &leader]);
    world.give_all_to(1);
    let hint = leader.hint(1);
    follower.on(move |_, _| Act::Reply(hinted(Code::WrongLeader, 1, hint.clone())));
    let client = connect(&[&follower, &leader]).await;
    for _ in 0..20 {
        assert_eq!(client.put("k", "v").await.unwrap().gid, 1);
    }
    assert!(follower.seen().len() <= 1, "asked once at most");
    assert_eq!(leader.seen().len(), 20);
}

#[tokio::test]
async fn a_follower_without_a_hint_sends_us_to_the_next_replica() {
    let world = World::new();
    let nodes = [world.start(1).await, world.start(2).await, world.start(3).await];
    world.group(1, &[&nodes[0], &nodes[1], &nodes[2]]);
    world.give_all_to(1);
    for follower in &nodes[..2] {
        follower.on(|_, _| Act::Reply(refuse(Code::WrongLeader, 1)));
    }
    let client = connect(&[&nodes[0]]).await;
    client.put("k", "v").await.unwrap();
    assert_eq!(nodes[2].seen().len(), 1);
}

#[tokio::test]
async fn the_group_in_a_hint_is_asked_and_remembered() {
    let (world, old_owner, new_owner) = World::pair().await;
    world.give_all_to(2);
    let hint = Hint { gid: 1, ..Hint::default() };
    new_owner.on(move |_, _| Act::Reply(hinted(Code::NotReady, 2, hint.clone())));
    let client = connect(&[&new_owner]).await;
    for _ in 0..10 {
        assert_eq!(client.put("k", "v").await.unwrap().gid, 1, "the old owner serves while the shard moves");
    }
    assert_eq!((new_owner.seen().len(), old_owner.seen().len()), (1, 10));
    // The move is over: the old owner says so, the new one serves.
    new_owner.on(|_, command| Act::Reply(ok(command)));
    let hint = Hint { gid: 2, ..Hint::default() };
    old_owner.on(move |_, _| Act::Reply(hinted(Code::WrongGroup, 1, hint.clone())));
    for _ in 0..10 {
        assert_eq!(client.put("k", "v").await.unwrap().gid, 2);
    }
    assert_eq!(old_owner.seen().len(), 11);
}

#[tokio::test]
async fn two_groups_that_name_each_other_do_not_make_a_busy_loop() {
    let (world, one, two) = World::pair().await;
    world.give_all_to(1);
    one.on(|_, _| Act::Reply(hinted(Code::WrongGroup, 1, Hint { gid: 2, ..Hint::default() })));
    two.on(|_, _| Act::Reply(hinted(Code::NotReady, 2, Hint { gid: 1, ..Hint::default() })));
    let client = connect(&[&one]).await.with_timeout(Duration::from_secs(1));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.kind(), Kind::Timeout, "{error}");
    assert!(!error.is_indeterminate() && error.is_retryable(), "refusals write nothing: {error}");
    let asked = one.seen().len() + two.seen().len();
    assert!((4..200).contains(&asked), "asked {asked} times");
}

#[tokio::test]
async fn a_new_configuration_is_followed_when_it_is_pushed() {
    let (world, one, _two) = World::pair().await;
    world.give_all_to(1);
    let client = connect(&[&one]).await;
    client.put("k", "v").await.unwrap();
    let mut views = client.admin().watch();
    world.give_all_to(2);
    views.wait_for(|view| view.config.num == 2).await.unwrap();
    assert_eq!(client.put("k", "v").await.unwrap().gid, 2);
    assert_eq!(one.seen().len(), 1);
}

#[tokio::test]
async fn without_pushes_a_refusal_makes_the_client_ask() {
    let (world, one, _two) = World::pair().await;
    world.pushes.store(false, Ordering::SeqCst);
    world.give_all_to(1);
    let client = connect(&[&one]).await;
    client.put("k", "v").await.unwrap();
    world.give_all_to(2);
    one.on(|_, _| Act::Reply(refuse(Code::WrongGroup, 1)));
    assert_eq!(client.put("k", "v").await.unwrap().gid, 2);
    assert_eq!(client.config().num, 2);
}

#[tokio::test]
async fn before_the_first_join_a_call_waits_for_a_group() {
    let world = World::new();
    let node = world.start(1).await;
    let client = connect(&[&node]).await;
    let error = client.with_timeout(Duration::from_millis(200)).put("k", "v").await.unwrap_err();
    assert!(error.to_string().contains("belongs to no group yet"), "{error}");
    let waiting = tokio::spawn(async move { client.put("k", "v").await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    world.group(5, &[&node]);
    world.give_all_to(5);
    assert_eq!(waiting.await.unwrap().unwrap().gid, 5);
}

/// A group whose leader is the first of two nodes, and a client that knows it.
async fn led_by_the_first() -> (Node, Node, Client) {
    let world = World::new();
    let (old, new) = (world.start(1).await, world.start(2).await);
    world.group(1, &[&old, &new]);
    world.give_all_to(1);
    let hint = old.hint(1);
    new.on(move |_, _| Act::Reply(hinted(Code::WrongLeader, 1, hint.clone())));
    let client = connect(&[&old, &new]).await;
    client.put("k", "v").await.unwrap();
    (old, new, client)
}

#[tokio::test]
async fn a_dead_leader_is_left_for_the_next_one() {
    let (old, new, client) = led_by_the_first().await;
    old.on(|_, _| Act::Cut);
    // For a moment the survivor still believes in the dead one.
    new.on(
        |nth, command| {
            if nth < 3 { Act::Reply(refuse(Code::WrongLeader, 1)) } else { Act::Reply(ok(command)) }
        },
    );
    client.put("k", "w").await.unwrap();
    client.put("k", "x").await.unwrap();
    let id = new.seen().last().unwrap().id.unwrap();
    assert_eq!(id.seq, 3, "one lane, three writes");
}

#[tokio::test]
async fn a_hanging_leader_is_left_for_the_next_one() {
    let world = World::new();
    let (old, new) = (world.start(1).await, world.start(2).await);
    world.group(1, &[&old, &new]);
    world.give_all_to(1);
    for node in [&old, &new] {
        let id = node.id;
        node.on(move |_, command| if id == 1 { Act::Never } else { Act::Reply(ok(command)) });
    }
    let client = connect(&[&old, &new]).await;
    for _ in 0..3 {
        client.put("k", "v").await.unwrap();
    }
    assert!(old.seen().len() <= 1, "it hangs for one attempt at most");
}

#[tokio::test]
async fn a_stream_that_hangs_is_opened_anew() {
    let (_world, node) = World::single().await;
    node.state.hanging_streams.store(1, Ordering::SeqCst);
    let client = connect(&[&node]).await.with_timeout(Duration::from_secs(10));
    client.put("k", "v").await.unwrap();
    assert_eq!(node.state.hanging_streams.load(Ordering::SeqCst), 0, "the fault fired");
}

#[tokio::test]
async fn a_stream_that_hangs_is_opened_anew_also_when_those_who_filled_it_have_gone() {
    let (_world, node) = World::single().await;
    node.state.hanging_streams.store(1, Ordering::SeqCst);
    let client = connect(&[&node]).await.with_timeout(Duration::from_secs(10));
    let large = vec![0; 512 * 1024];
    let puts = futures::future::join_all((0..16).map(|n| client.put(format!("{n}"), large.clone())));
    let left = tokio::time::timeout(Duration::from_millis(300), puts).await;
    assert!(left.is_err(), "nobody answers");
    client.put("k", "v").await.unwrap();
    assert_eq!(node.state.hanging_streams.load(Ordering::SeqCst), 0, "the fault fired");
}

#[tokio::test]
async fn a_silent_new_owner_sends_us_back_to_the_earlier_one() {
    let world = World::new();
    let node = world.start(1).await;
    world.node(2, &closed_port().await);
    world.group(1, &[&node]);
    world.give_all_to(1);
    world.give_all_to(1);
    world.give_all_to(2);
    world.facts.send_modify(|(_, directory)| {
        let mut dead = directory.groups[0].clone();
        (dead.gid, dead.replicas[0].node) = (2, 2);
        directory.groups.push(dead);
        directory.revision += 1;
    });
    let client = connect(&[&node]).await;
    assert_eq!(client.put("k", "v").await.unwrap().gid, 1);
    let began = Instant::now();
    assert_eq!(client.put("k", "v").await.unwrap().gid, 1);
    assert!(began.elapsed() < Duration::from_secs(2), "remembered");
}

/// A group that once gave the shard away names whom it gave it to, until it has all of it again.
#[tokio::test]
async fn a_group_that_has_left_is_not_asked_whoever_names_it() {
    let (world, new_owner, old_owner) = World::pair().await;
    let gone = world.start(3).await;
    world.group(3, &[&gone]);
    [1, 3, 2, 1].into_iter().for_each(|gid| world.give_all_to(gid));
    world.facts.send_modify(|(_, directory)| directory.groups[2].set_state(GroupState::TornDown));
    gone.on(|_, _| Act::Never);
    new_owner.on(|_, _| Act::Reply(hinted(Code::WrongGroup, 1, Hint { gid: 3, ..Hint::default() })));
    assert_eq!(connect(&[&old_owner]).await.put("k", "v").await.unwrap().gid, 2);
    assert_eq!(gone.seen().len(), 0);
}

#[tokio::test]
async fn a_look_at_earlier_owners_leads_back_to_the_present_one() {
    let (world, earlier, owner) = World::pair().await;
    [4, 1, 3, 2].into_iter().for_each(|gid| world.give_all_to(gid));
    earlier.on(|_, _| Act::Reply(hinted(Code::WrongGroup, 1, Hint { gid: 3, ..Hint::default() })));
    // It is without a leader for so long that the client looks back.
    let leaderless = || hinted(Code::WrongLeader, 2, Hint::default());
    owner.on(move |nth, command| Act::Reply(if nth < 6 { leaderless() } else { ok(command) }));
    assert_eq!(connect(&[&owner]).await.put("k", "v").await.unwrap().gid, 2);
    assert!(!earlier.seen().is_empty());
}

#[tokio::test]
async fn overload_is_answered_with_patience() {
    let (_world, node) = World::single().await;
    node.on(|nth, command| {
        let overloaded =
            flotilla_proto::kv_v1::Reply { retry_after_ms: 150, ..refuse(Code::Overloaded, command.gid) };
        if nth < 2 { Act::Reply(overloaded) } else { Act::Reply(ok(command)) }
    });
    let client = connect(&[&node]).await;
    let began = Instant::now();
    client.put("k", "v").await.unwrap();
    assert!(began.elapsed() >= Duration::from_millis(300), "{:?}", began.elapsed());
    assert_eq!(node.seen().len(), 3);
}

#[tokio::test]
async fn stale_reads_take_any_replica() {
    let world = World::new();
    let (one, two) = (world.start(1).await, world.start(2).await);
    world.group(1, &[&one, &two]);
    world.give_all_to(1);
    let client = try_connect(options(&[&one])).await.unwrap();
    for _ in 0..60 {
        client.get_stale("k").await.unwrap();
    }
    assert!(!one.seen().is_empty() && !two.seen().is_empty(), "both are used");
}

#[tokio::test]
async fn a_leader_that_stands_still_is_left_as_soon_as_another_one_leads() {
    let (old, new, client) = led_by_the_first().await;
    old.on(|_, _| Act::Never);
    let refused = new.seen().len();
    // Less than an attempt may take: without asking around, the call would end here.
    let client = client.with_timeout(Duration::from_millis(1500));
    let waiting = tokio::spawn(async move { client.put("k", "w").await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!((old.seen().len(), new.seen().len()), (2, refused), "nobody else leads yet");
    new.on(|_, command| Act::Reply(ok(command)));
    new.state.led.lock().push(1);
    waiting.await.unwrap().unwrap();
    let (first, second) = (old.seen()[1].id, new.seen().last().unwrap().id);
    assert!(first.is_some() && first == second, "the same write");
}

#[tokio::test]
async fn what_a_leader_left_unanswered_before_it_fell_silent_is_not_forgotten() {
    let (old, new, client) = led_by_the_first().await;
    old.on(|nth, command| if nth == 1 { Act::Never } else { Act::Reply(ok(command)) });
    let client = client.with_timeout(Duration::from_millis(1500));
    let left = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "left").await }
    });
    while old.seen().len() < 2 {
        tokio::task::yield_now().await;
    }
    client.put("k", "answered").await.unwrap();
    new.on(|_, command| Act::Reply(ok(command)));
    new.state.led.lock().push(1);
    left.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_slow_leader_is_asked_once() {
    let (old, new, client) = led_by_the_first().await;
    let refused = new.seen().len();
    old.on(|_, command| Act::After(Duration::from_secs(1), ok(command)));
    client.put("k", "w").await.unwrap();
    assert_eq!((old.seen().len(), new.seen().len()), (2, refused));
    let asked = || new.state.asked_for_led.load(Ordering::SeqCst);
    let while_silent = asked();
    assert!((1..20).contains(&while_silent), "asked {while_silent} times whether it leads");
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert_eq!(asked(), while_silent, "nothing is waited for any more");
}

#[tokio::test]
async fn a_scan_leaves_a_leader_that_stands_still() {
    let (old, new, client) = led_by_the_first().await;
    old.state.hangs_in_scans.store(true, Ordering::SeqCst);
    new.state.led.lock().push(1);
    let mut scan =
        client.with_timeout(Duration::from_millis(1500)).scan(ScanRange::All, ScanOptions::default());
    assert_eq!(scan.next_page().await.unwrap(), None);
    assert!(new.state.scans.load(Ordering::SeqCst) > 0);
}
