//! B27: a move that is taken back after the seal, while its new owner is dead. Only the new owner knows whether it has served the shard:
//! until it is back nobody does, and then the shard returns with everything that was written. And the notes that a move leaves behind.

use flotilla_shardkv::Options;
use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::{Code, Reply, ShardPhase};
use flotilla_shardkv_testkit::world::{Group, World, copy, delete, put};
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId, StateMachine};

const OLD: GroupId = GroupId(1);
const NEW: GroupId = GroupId(2);
const SHARD: ShardId = ShardId(0);
const KEY: &[u8] = b"key";

/// The shard goes from the old owner to the new one, and back.
fn there_and_back() -> World {
    let mut world = World::new(1);
    for (num, gid) in (1..).zip([OLD, NEW, OLD]) {
        world.configs.push(ShardConfig { num, shards: vec![gid.get()] });
    }
    for gid in [OLD, NEW] {
        world.groups.push(Group::new(Options::new(gid, ConfigNum(1), 1)));
    }
    world
}

fn adopt(world: &mut World, num: usize) {
    for gid in [OLD, NEW] {
        let config = world.configs[num].clone();
        assert_eq!(group(world, gid).commit(Kind::Adopt(config)).code(), Code::Ok);
    }
}

fn group(world: &mut World, gid: GroupId) -> &mut Group {
    world.group(gid).expect("it was made")
}

fn read(world: &mut World, gid: GroupId) -> Reply {
    let now_ms = world.now_ms;
    group(world, gid).get(&copy(KEY), now_ms)
}

fn write(world: &mut World, gid: GroupId, value: &[u8]) {
    assert_eq!(world.write(gid, KEY, None, put(KEY, value, 0)).code(), Code::Ok);
}

/// The new owner dies with the last piece in its hands, or after it has committed that and served a write.
fn comes_back(has_served: bool) {
    let mut world = there_and_back();
    adopt(&mut world, 1);
    write(&mut world, OLD, b"before");
    adopt(&mut world, 2);
    let rows = world.pull_of(NEW, SHARD).expect("the shard is on its way");
    assert!(world.step(NEW, &rows), "the rows arrive");
    let rest = world.pull_of(NEW, SHARD).expect("the rest is wanted");
    if has_served {
        assert!(world.step(NEW, &rest), "the last piece arrives");
        write(&mut world, NEW, b"after");
    } else {
        drop(world.perform(NEW, &rest));
    }

    // The old owner hears that the move is taken back, and does what it can.
    for _ in 0..3 {
        let actions = group(&mut world, OLD).leader.kv.actions();
        for action in &actions {
            world.step(OLD, action);
        }
    }
    let kv = &group(&mut world, OLD).leader.kv;
    assert_eq!((kv.config(), kv.phase(SHARD)), (ConfigNum(3), ShardPhase::Sealed));
    let refused = read(&mut world, OLD);
    assert_eq!(refused.code(), Code::WrongGroup, "{refused:?}");
    assert_eq!(refused.hint.map(|hint| hint.gid), Some(NEW.get()));

    group(&mut world, NEW).leader.restart();
    world.settle();
    let last: &[u8] = if has_served { b"after" } else { b"before" };
    assert_eq!(read(&mut world, OLD).value.as_deref(), Some(last));
    assert_eq!(group(&mut world, OLD).leader.kv.phase(SHARD), ShardPhase::Serving);
    assert_eq!(group(&mut world, NEW).leader.kv.phase(SHARD), ShardPhase::Absent);
}

#[test]
fn a_shard_whose_new_owner_died_before_it_had_everything_comes_back() {
    comes_back(false);
}

#[test]
fn a_shard_whose_new_owner_died_after_it_had_served_comes_back_with_its_writes() {
    comes_back(true);
}

/// After each command the world checks that the key has at most one change-log entry, and that it is indexed.
#[test]
fn change_log_entries_of_rolled_back_moves_do_not_pile_up() {
    // Whether the key is deleted or written: in a move, after that is taken back, and in the next move.
    for deletes in 0..8 {
        let mut world = there_and_back();
        world.configs.push(ShardConfig { num: 4, shards: vec![NEW.get()] });
        adopt(&mut world, 1);
        write(&mut world, OLD, b"before");
        for step in 0..3 {
            adopt(&mut world, step + 2);
            match deletes >> step & 1 {
                0 => write(&mut world, OLD, b"again"),
                _ => drop(world.write(OLD, KEY, None, delete(KEY))),
            }
        }
        world.settle();
        let found = read(&mut world, NEW);
        assert_eq!(found.code(), if deletes < 4 { Code::Ok } else { Code::NoKey }, "{deletes:03b}");
    }
}
