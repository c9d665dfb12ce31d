//! The record of every point and base that the source has ever written, and the checks on it.
//!
//! * After every change of the bucket, each base has its dump and all later points of its chain, as they were
//!   first written. Once there is a base, there always is one.
//! * A withdrawn base keeps them until there are two later dumps, because a restore may be reading them.
//! * All bases of a chain lead to the same keys and sessions at each point.
//! * Each point becomes a dump for the history checkers. They call point 12 of chain 3 migration 3000012.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use flotilla_checker::history::ByteString;
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_dump::{
    Base, CONTINUOUS_PREFIX, DumpReader, MANIFEST_NAME, Manifest, Point, RowKind, ShardRows,
};
use flotilla_env::Clock as _;
use flotilla_shardkv::rows::IdempotencyId;
use flotilla_shardkv::values::{DataRow, SessionRow};
use flotilla_test_support::s3::Bucket;

use super::{CHECKER, PREFIX};
use crate::clock::SimClock;
use crate::plan::FaultClass;
use crate::world::World;

/// How far a clock is behind the true time at most, in a run without clock faults.
const CLOCK_ERROR_MS_MAX: u64 = 50;

/// The chain and the number of a point.
pub(super) type PointId = (u64, u64);
/// The stored value of each row, by shard, kind and key.
type Rows = BTreeMap<(u32, i32, Bytes), Bytes>;

struct LoggedPoint {
    point: Point,
    increment: Vec<ShardRows>,
    /// The keys of the point's objects, its own included.
    keys: Vec<String>,
    written_ns: u64,
    /// The latest time at which its state can have existed.
    latest_ns: u64,
}

struct LoggedBase {
    base: Base,
    rows: Rows,
    /// The keys of the dump's objects, starting with the manifest.
    keys: Vec<String>,
    is_deleted: bool,
}

/// What a run has seen of its continuous backup. It stays empty in a run without one.
#[derive(Default)]
pub(crate) struct ChainLog {
    /// The content that each object had when it was first read.
    objects: BTreeMap<String, Bytes>,
    points: BTreeMap<PointId, LoggedPoint>,
    /// By their keys in the bucket.
    bases: BTreeMap<String, LoggedBase>,
    /// The keys of all manifests, in the order in which they were written.
    manifests: Vec<String>,
    /// The keys that have appeared by the write of another cluster, such as the source's successor.
    foreign_keys: BTreeSet<String>,
    has_failed: bool,
    /// In a run with a cutover, a time at which the source was fenced and no client had left it yet.
    pub(crate) fenced_ns: Option<u64>,
}

impl ChainLog {
    /// Checks `bucket` after a change, and records its new points and bases if the source has made that
    /// change. Reports only the first violation.
    pub(super) fn observe(&mut self, world: &World, bucket: &Bucket, is_by_source: bool) {
        let result = self.add_objects(world, bucket, is_by_source).and_then(|()| self.check_bucket(bucket));
        if let Err(error) = result
            && !std::mem::replace(&mut self.has_failed, true)
        {
            world.record_violation(CHECKER, format!("{error:#}"));
        }
    }

    fn add_objects(&mut self, world: &World, bucket: &Bucket, is_by_source: bool) -> anyhow::Result<()> {
        for key in bucket.objects.keys().filter(|key| key.ends_with(".json")) {
            if self.foreign_keys.contains(key) || self.objects.contains_key(key) {
                continue;
            }
            if !is_by_source && !self.manifests.contains(key) {
                self.foreign_keys.insert(key.clone());
                continue;
            }
            if key.ends_with(MANIFEST_NAME) && !self.manifests.contains(key) {
                self.manifests.push(key.clone());
            }
            let name = key.strip_prefix(PREFIX).unwrap_or_default();
            if !name.starts_with(CONTINUOUS_PREFIX) {
                continue;
            }
            let bytes = self.read(bucket, key)?;
            world.record_event("chain_object_written", None, name);
            if name.starts_with(Base::PREFIX) {
                let base = self.read_base(bucket, Base::from_json(name, &bytes)?)?;
                self.bases.insert(key.clone(), base);
            } else {
                self.add_point(world, bucket, Point::from_json(name, &bytes)?)?;
            }
        }
        Ok(())
    }

    fn read(&mut self, bucket: &Bucket, key: &str) -> anyhow::Result<Bytes> {
        let bytes = bucket.object(key).with_context(|| format!("a new point or base lacks {key}"))?;
        Ok(self.objects.entry(key.to_owned()).or_insert(bytes).clone())
    }

    fn add_point(&mut self, world: &World, bucket: &Bucket, point: Point) -> anyhow::Result<()> {
        let Point { chain, number, .. } = point;
        let mut keys = vec![format!("{PREFIX}{}", Point::key(chain, number))];
        let mut increment = Vec::new();
        for object in &point.objects {
            let key = format!("{PREFIX}{}", object.key(chain, number));
            increment.extend(object.decode(&self.read(bucket, &key)?)?);
            keys.push(key);
        }
        let written_ns = world.stopwatch.now_ns();
        let now_ms = SimClock::new(world.trace.started(), 0, 0).now_ms();
        let age_ms = match world.plan.classes.contains(&FaultClass::Clock) {
            true => 0,
            false => now_ms.saturating_sub(point.time_ms + CLOCK_ERROR_MS_MAX),
        };
        let latest_ns = written_ns.saturating_sub(age_ms * 1_000_000);
        self.points.insert((chain, number), LoggedPoint { point, increment, keys, written_ns, latest_ns });
        Ok(())
    }

    fn read_base(&mut self, bucket: &Bucket, base: Base) -> anyhow::Result<LoggedBase> {
        let mut keys = vec![format!("{PREFIX}{}/{MANIFEST_NAME}", base.name)];
        let mut rows = Rows::new();
        for file in Manifest::from_json(&self.read(bucket, &keys[0])?)?.files {
            let key = format!("{PREFIX}{}/{}", base.name, file.key);
            let bytes = self.read(bucket, &key)?;
            let mut reader = DumpReader::new(&bytes[..], file.key.clone())?;
            while let Some(block) = reader.next_block()? {
                for flotilla_dump::Row { kind, key, version, expires_at_ms, value_type, value } in block.rows
                {
                    let stored = match kind {
                        RowKind::Data => {
                            DataRow { version, expires_at_ms, value_type, value }.encode().into()
                        }
                        RowKind::Session => value,
                    };
                    rows.insert((file.shard, kind as i32, key), stored);
                }
            }
            keys.push(key);
        }
        Ok(LoggedBase { base, rows, keys, is_deleted: false })
    }

    fn check_bucket(&mut self, bucket: &Bucket) -> anyhow::Result<()> {
        for (key, base) in &mut self.bases {
            base.is_deleted = !bucket.objects.contains_key(key);
        }
        let is_recent = |base: &LoggedBase| self.manifests.iter().rev().take(2).any(|it| *it == base.keys[0]);
        for (name, logged) in self.bases.iter().filter(|(_, base)| !base.is_deleted || is_recent(base)) {
            for key in self.points_after(&logged.base).flat_map(|point| &point.keys).chain(&logged.keys) {
                let is_intact = bucket.object(key).as_ref() == self.objects.get(key);
                ensure!(is_intact, "{key} was deleted or replaced, but {name} needs it");
            }
        }
        let has_base = self.bases.values().any(|base| !base.is_deleted);
        ensure!(has_base || self.bases.is_empty(), "the last base was deleted");
        Ok(())
    }

    fn points_after<'a>(&'a self, base: &Base) -> impl Iterator<Item = &'a LoggedPoint> + use<'a> {
        self.points.range((base.chain, base.after + 1)..(base.chain + 1, 0)).map(|(_, point)| point)
    }

    /// Returns the points that can be restored now, oldest first.
    pub(super) fn restorable(&self) -> Vec<PointId> {
        let has_base = |(chain, number): &PointId| {
            self.bases
                .values()
                .any(|it| !it.is_deleted && it.base.chain == *chain && it.base.first <= *number)
        };
        self.points.keys().copied().filter(has_base).collect()
    }

    /// Records the point at which a cutover has opened the target.
    pub(super) fn set_cutover_point(&mut self, id: PointId) {
        self.fenced_ns = self.points.get(&id).map(|logged| logged.written_ns);
    }

    /// Returns the Unix time of a point, if it has been written.
    pub(super) fn time_ms(&self, id: PointId) -> Option<u64> {
        self.points.get(&id).map(|logged| logged.point.time_ms)
    }

    /// Returns the keys at every point that could ever be restored. Fails if two bases disagree.
    pub(super) fn dumps(&self) -> anyhow::Result<BTreeMap<PointId, DumpContents>> {
        let mut states = BTreeMap::<PointId, Rows>::new();
        for (name, LoggedBase { base, rows, .. }) in &self.bases {
            let mut rows = rows.clone();
            for LoggedPoint { point, increment, .. } in self.points_after(base) {
                apply(&mut rows, increment);
                if point.number < base.first {
                    continue;
                }
                let id = (point.chain, point.number);
                let live = live_rows(&rows, point);
                let Some(earlier) = states.get(&id) else {
                    states.insert(id, live);
                    continue;
                };
                let row = live.keys().chain(earlier.keys()).find(|row| live.get(*row) != earlier.get(*row));
                ensure!(row.is_none(), "at point {id:?}, {name} and an earlier base differ in row {row:?}");
                // From here on, both bases get the same increments.
                break;
            }
        }
        states.into_iter().map(|(id, rows)| Ok((id, self.to_dump(id, rows)?))).collect()
    }

    fn to_dump(&self, (chain, number): PointId, rows: Rows) -> anyhow::Result<DumpContents> {
        let LoggedPoint { point, latest_ns, .. } = &self.points[&(chain, number)];
        let previous = self.points.get(&(chain, number - 1));
        let mut dump = DumpContents {
            migration: chain * 1_000_000 + number,
            requested_ns: previous.with_context(|| format!("chain {chain} has a gap"))?.written_ns,
            done_ns: *latest_ns,
            shards: point.shards.len() as u32,
            counters: (0..).zip(point.shards.iter().map(|shard| shard.counter)).collect(),
            rows: BTreeMap::new(),
        };
        for ((_, kind, key), stored) in rows {
            if kind == RowKind::Data as i32 {
                let row = DataRow::decode(&stored).context("a row is corrupt")?;
                dump.add_row(ByteString(key), row.version, ByteString(row.value))
                    .map_err(anyhow::Error::msg)?;
            }
        }
        Ok(dump)
    }

    /// Returns the dumps for the history checkers.
    pub(crate) fn finish(&self, world: &World) -> Vec<DumpContents> {
        let dumps = self.dumps().unwrap_or_else(|error| {
            world.record_violation(CHECKER, format!("{error:#}"));
            BTreeMap::new()
        });
        world.count("points_checked", dumps.len() as u64);
        world.count("chains_broken", self.points.keys().filter(|id| id.1 == 0).skip(1).count() as u64);
        world.count("bases_deleted", self.bases.values().filter(|base| base.is_deleted).count() as u64);
        dumps.into_values().collect()
    }
}

fn apply(rows: &mut Rows, increment: &[ShardRows]) {
    for page in increment {
        for row in &page.rows {
            let id = (page.shard, row.kind, row.key.clone());
            match &row.value {
                Some(value) => rows.insert(id, value.clone()),
                None => rows.remove(&id),
            };
        }
    }
}

/// Returns the rows that have not expired at `point`.
fn live_rows(rows: &Rows, point: &Point) -> Rows {
    let mut live = rows.clone();
    live.retain(|(shard, kind, key), stored| {
        let shard = &point.shards[*shard as usize];
        if *kind == RowKind::Data as i32 {
            return DataRow::decode(stored).is_none_or(|row| row.is_dumped(key, shard.time_ms));
        }
        let floor_ms = if key.len() == size_of::<IdempotencyId>() { shard.time_ms } else { shard.floor_ms };
        SessionRow::decode(stored).is_none_or(|row| row.issued_at_ms > floor_ms)
    });
    live
}
