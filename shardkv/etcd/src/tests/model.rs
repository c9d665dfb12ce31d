//! Random histories against a model that keeps a full copy of the keys at every revision.

use std::collections::BTreeSet;

use flotilla_etcd_messages::keyspace::ImportRequest;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::rpc::LeaseTimeToLiveRequest;
use proptest::prelude::*;

use super::import::{ID, finish};
use super::*;
use crate::contains;

type Keys = BTreeMap<Bytes, KeyValue>;

#[derive(Clone, Debug)]
enum Step {
    Txn(Vec<Op>),
    Grant(i64),
    Revoke(i64),
    /// Compacts this many revisions before the current one.
    Compact(i64),
    /// Lets a second pass, and handles at most this many due rows.
    Expire(usize),
    Raise,
}

#[derive(Default)]
struct Model {
    revision: i64,
    compacted: i64,
    keys: Keys,
    snapshots: BTreeMap<i64, Keys>,
    events: Vec<Event>,
    leases: BTreeSet<i64>,
}

impl Model {
    fn new() -> Self {
        Self { revision: 1, compacted: -1, snapshots: [(1, Keys::new())].into(), ..Self::default() }
    }

    fn record(&mut self, kind: EventType, kv: KeyValue) {
        let before = self.snapshots[&self.revision].get(&kv.key);
        let prev_kv = before.filter(|_| kv.create_revision != kv.mod_revision).cloned();
        self.events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv });
    }

    fn put(&mut self, put: &PutRequest) {
        let old = self.keys.get(&put.key);
        let kv = KeyValue {
            key: put.key.clone(),
            value: put.value.clone(),
            lease: put.lease,
            mod_revision: self.revision + 1,
            create_revision: old.map_or(self.revision + 1, |old| old.create_revision),
            version: old.map_or(1, |old| old.version + 1),
        };
        self.keys.insert(kv.key.clone(), kv.clone());
        self.record(EventType::Put, kv);
    }

    fn delete(&mut self, is_deleted: impl Fn(&KeyValue) -> bool) {
        for kv in self.keys.clone().into_values().filter(is_deleted) {
            self.keys.remove(&kv.key);
            let kv = KeyValue { key: kv.key, mod_revision: self.revision + 1, ..KeyValue::default() };
            self.record(EventType::Delete, kv);
        }
    }

    fn end_revision(&mut self) {
        if self.events.last().is_some_and(|event| revision_of(event) > self.revision) {
            self.revision += 1;
            self.snapshots.insert(self.revision, self.keys.clone());
        }
    }

    fn txn(&mut self, ops: &[Op]) -> Result<(), Reason> {
        crate::validate(&Request { kind: Some(Kind::Txn(txn_of(ops.to_vec()))), is_copy: false })
            .map_err(|failure| failure.reason())?;
        if ops.iter().any(
            |op| matches!(op, Op::RequestPut(put) if put.lease != 0 && !self.leases.contains(&put.lease)),
        ) {
            return Err(Reason::LeaseNotFound);
        }
        for op in ops {
            match op {
                Op::RequestPut(put) => self.put(put),
                Op::RequestDeleteRange(range) => {
                    self.delete(|kv| contains(&range.key, &range.range_end, &kv.key))
                }
                _ => unreachable!(),
            }
        }
        self.end_revision();
        Ok(())
    }

    fn step(&mut self, shard: &mut Shard, step: Step) {
        match step {
            Step::Txn(ops) => assert_eq!(shard.ops(ops.clone()).map(drop), self.txn(&ops)),
            Step::Grant(id) => assert_eq!(shard.grant(id, 1000).is_ok(), self.leases.insert(id)),
            Step::Revoke(id) => {
                assert_eq!(shard.revoke(id).is_ok(), self.leases.remove(&id));
                self.delete(|kv| kv.lease == id);
                self.end_revision();
            }
            Step::Compact(back) => {
                assert_eq!(
                    shard.compact(self.revision - back).is_ok(),
                    self.revision - back > self.compacted
                );
                self.compacted = self.compacted.max(self.revision - back);
            }
            Step::Expire(rows) => {
                shard.time_ms += 1000;
                (0..rows).for_each(|_| _ = shard.expire_one());
            }
            Step::Raise => {
                self.revision += 1_000_000;
                self.compacted = self.revision;
                self.snapshots.insert(self.revision, self.keys.clone());
                shard.raise(self.revision as u64);
            }
        }
    }

    /// Checks every revision from `first` on, and the events after it.
    fn check_from(&self, shard: &mut Shard, first: i64) {
        for (revision, keys) in self.snapshots.range(first..) {
            assert_eq!(
                shard.kvs_at(*revision).unwrap(),
                Vec::from_iter(keys.values().cloned()),
                "{revision}"
            );
        }
        assert_eq!(shard.events(first + 1).unwrap(), self.events_from(first + 1));
        let state = shard.state();
        assert_eq!((state.revision, state.keys), (self.revision, self.keys.len() as u64));
    }

    fn events_from(&self, revision: i64) -> Vec<Event> {
        self.events.iter().filter(|event| revision_of(event) >= revision).cloned().collect()
    }

    fn check(&self, shard: &mut Shard) {
        self.check_from(shard, self.compacted.max(1));
        if self.compacted > 1 {
            assert_eq!(shard.kvs_at(self.compacted - 1), Err(Reason::Compacted));
        }
        // The compacted revision has all its events. Earlier ones are complete or refused.
        let changes = |events: Vec<Event>| Vec::from_iter(events.into_iter().map(|event| event.kv));
        for revision in [self.compacted, self.compacted - 2] {
            match shard.events(revision) {
                Ok(events) => assert_eq!(changes(events), changes(self.events_from(revision))),
                Err(reason) => assert_eq!((reason, revision < self.compacted), (Reason::Compacted, true)),
            }
        }
        for id in &self.leases {
            let response = shard.run(Kind::Lease(LeaseTimeToLiveRequest { id: *id, keys: true })).unwrap();
            let Some(response::Kind::Lease(lease)) = response.kind else { panic!("not a lease") };
            let keys = self.keys.values().filter(|kv| kv.lease == *id).map(|kv| kv.key.clone());
            assert_eq!(lease.keys, Vec::from_iter(keys));
        }
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

/// Deletes and compacts everything, and checks that no row and no byte is left over.
fn assert_nothing_leaks(shard: &mut Shard) {
    shard.ops([delete("\0", "\0")]).unwrap();
    [1, -1].into_iter().for_each(|id| _ = shard.revoke(id));
    shard.put("last", "");
    shard.wait(2 * 3600 * 1000);
    let state = shard.state();
    assert_eq!((state.bytes, state.keys, state.leases), (state.live_bytes, 1, 0));
    assert_eq!((state.bytes, state.purged), (128 + 4, state.revision));
    // These are the header, its name, and the index row and the change of the last key.
    assert_eq!(shard.rows.len(), 4, "{:?}", shard.rows.keys());
}

fn txn_step() -> impl Strategy<Value = Step> {
    let key = || prop::sample::select(&["a", "b", "c", "d"][..]);
    let op = prop_oneof![
        3 => (key(), "[xy]{0,2}", -1..=1i64).prop_map(|(key, value, lease)| put(key, &value, lease)),
        1 => (key(), prop::sample::select(&["", "c", "\0"][..])).prop_map(|(key, end)| delete(key, end)),
    ];
    prop::collection::vec(op, 1..4).prop_map(Step::Txn)
}

fn write_step() -> impl Strategy<Value = Step> {
    let lease = || prop::sample::select(&[1, -1][..]);
    prop_oneof![10 => txn_step(), 3 => lease().prop_map(Step::Grant), 1 => lease().prop_map(Step::Revoke)]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        30 => write_step(),
        4 => (0..4i64).prop_map(Step::Compact),
        8 => (1..4usize).prop_map(Step::Expire),
        1 => Just(Step::Raise),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn every_readable_revision_matches_the_model_while_purging_runs(
        steps in prop::collection::vec(step(), 0..60),
    ) {
        let mut shard = Shard::new();
        let mut model = Model::new();
        for step in steps {
            model.step(&mut shard, step);
            model.check(&mut shard);
        }
        assert_nothing_leaks(&mut shard);
    }

    #[test]
    fn import_that_lists_while_it_follows_events_equals_its_source(
        before in prop::collection::vec(write_step(), 0..15),
        during in prop::collection::vec(prop::collection::vec(write_step(), 0..6), 4),
    ) {
        let mut source = Shard::new();
        let mut model = Model::new();
        before.into_iter().for_each(|step| model.step(&mut source, step));
        let mut target = Shard::empty();
        target.run(create(1, Some(model.revision))).unwrap();
        let mut import = |request: ImportRequest| {
            target.run(Kind::Import(request.clone())).unwrap();
            let rows = target.rows.clone();
            target.run(Kind::Import(request)).unwrap();
            assert!(target.rows == rows, "a repeated request has changed a row");
            target.wait(500);
        };
        for (steps, key) in during.into_iter().zip(["a", "b", "c", "d"]) {
            let imported = model.revision;
            steps.into_iter().for_each(|step| model.step(&mut source, step));
            let events = model.events_from(imported + 1);
            for revision in events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
                for (part, events) in (0..).zip(revision.chunks(2)) {
                    let events = events.to_vec();
                    import(ImportRequest { id: ID, events, first_sub: 2 * part, ..Default::default() });
                }
            }
            let kvs = Vec::from_iter(model.keys.get(key.as_bytes()).cloned());
            import(ImportRequest { id: ID, kvs, ..Default::default() });
        }
        target.run(finish(model.revision)).unwrap();
        let compacted = target.state().compacted;
        model.check_from(&mut target, (compacted - 1).max(1));
        if compacted > 0 {
            assert_eq!(target.events(compacted - 1), Err(Reason::Compacted));
        }
        assert_nothing_leaks(&mut target);
    }
}
