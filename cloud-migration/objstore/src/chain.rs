//! Reads, writes, verifies and prunes a continuous backup. The [`Target`] is the schedule's prefix, and
//! `flotilla-dump` describes the objects.
//!
//! Points are numbered without gaps, so a reader finds one by binary search. It lists only those
//! around the end that it has found, to tell that end from lost points.
//!
//! A damaged object costs only the points that need it. A reader passes over it if the result is the same
//! without it, and otherwise fails. It never falls back to an earlier point.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use flotilla_dump::{
    Base, CONTINUOUS_PREFIX, ChainError, Claim, IncrementObject, Manifest, Point, ShardRows,
};
use futures::{StreamExt, TryStreamExt};

use crate::error::ObjstoreError;
use crate::target::{ListedObject, Target, WriteMode};
use crate::upload::run_blocking;
use crate::verify::VerifyDepth;

/// The number of points whose increments are read, or of objects that are deleted, concurrently.
const CONCURRENCY: usize = 8;
/// The number of points that are read concurrently without their increments. A day has 17,280 by default.
const POINT_CONCURRENCY: usize = 64;
/// The number of objects that a listing of a whole chain, which can have millions, asks for at a time.
const LIST_BATCH: usize = 200;

/// A part of one chain that can be restored: every point from the first base's `first` to `last`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestorableRange {
    /// The range's bases, oldest first. There is at least one.
    pub bases: Vec<Base>,
    /// The range's newest point.
    pub last: Point,
}

/// What the verification of a continuous backup has found.
#[derive(Debug, Default)]
pub struct ChainReport {
    /// What can be restored, oldest first. Damage ends a range, and the next base begins another.
    pub ranges: Vec<RestorableRange>,
    /// The key and the error of each object that is missing or corrupt. A point stands for its increment.
    pub damaged: Vec<(String, ObjstoreError)>,
}

/// The point at which a search has stopped.
struct Found {
    point: Point,
    /// The error of the next point, if that is corrupt.
    damage: Option<ObjstoreError>,
}

impl Target {
    /// Reads a point, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Chain`] if it is corrupt, or a [request error](ObjstoreError#request-errors).
    pub async fn get_point(&self, chain: u64, number: u64) -> Result<Option<Point>, ObjstoreError> {
        self.get_json(Point::key(chain, number), Point::from_json).await
    }

    /// Reads a point that must exist.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::NotFound`] if it does not, and otherwise fails as [`Self::get_point`] does.
    pub async fn require_point(&self, chain: u64, number: u64) -> Result<Point, ObjstoreError> {
        let point = self.get_point(chain, number).await?;
        point.ok_or_else(|| ObjstoreError::NotFound { key: Point::key(chain, number) })
    }

    /// Reads and checks one object of the increment of `point`.
    ///
    /// # Errors
    /// Fails as [`Self::require_point`] does.
    pub async fn get_increment(
        &self,
        point: &Point,
        object: &IncrementObject,
    ) -> Result<Vec<ShardRows>, ObjstoreError> {
        let key = object.key(point.chain, point.number);
        let bytes = self.get(&key).await?;
        let object = object.clone();
        let decode = move || object.decode(&bytes).map_err(|error| ObjstoreError::Chain { key, error });
        run_blocking(decode).await.unwrap_or(Err(ObjstoreError::Cancelled))
    }

    /// Reads the manifest of a base. Here the target is the base's dump, and `url` is its URL.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Chain`] if it is of another dump, or fails as [`Self::get_manifest`] does.
    pub async fn get_base_manifest(&self, url: &str) -> Result<Manifest, ObjstoreError> {
        let manifest = self.get_manifest().await?;
        Base::check_manifest(url, &manifest)
            .map_err(|error| ObjstoreError::Chain { key: url.to_owned(), error })?;
        Ok(manifest)
    }

    /// Returns the first point of `base`, after checking that it is the one that the base was written with.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Chain`] if it is not, or fails as [`Self::require_point`] does.
    pub async fn check_first_point(&self, base: &Base) -> Result<Point, ObjstoreError> {
        let first = self.require_point(base.chain, base.first).await?;
        check_first_point(base, &first).map(|()| first)
    }

    /// Returns the newest base, or `None` if the target has no point that can be restored.
    ///
    /// # Errors
    /// Fails as [`Self::get_point`] does, unless an older base of the same chain replaces a corrupt one.
    pub async fn newest_base(&self) -> Result<Option<Base>, ObjstoreError> {
        self.base_at(u64::MAX, (u64::MAX, 0)).await
    }

    /// Returns the base before `base` in its chain, which leads to the same points.
    ///
    /// # Errors
    /// Fails as [`Self::newest_base`] does.
    pub async fn previous_base(&self, base: &Base) -> Result<Option<Base>, ObjstoreError> {
        Ok(self.base_at(u64::MAX, (base.chain, base.job)).await?.filter(|it| it.chain == base.chain))
    }

    /// Returns the newest base if it is ahead of a reader that holds point `number` of `chain`.
    ///
    /// # Errors
    /// Fails if the newest base is missing or corrupt, unless the reader can go on from its own point.
    pub async fn base_after(&self, chain: u64, number: u64) -> Result<Option<Base>, ObjstoreError> {
        let error = match self.newest_base().await {
            Ok(Some(base)) => return Ok(Some(base).filter(|it| (it.chain, it.first) > (chain, number))),
            Ok(None) => ObjstoreError::NotFound { key: Base::PREFIX.to_owned() },
            Err(error) if error.is_damage() => error,
            Err(error) => return Err(error),
        };
        let has_point = self.head(&Point::key(chain, number)).await?.is_some();
        if has_point && !self.has_later_chain(chain).await? { Ok(None) } else { Err(error) }
    }

    /// Returns the newest point for a reader that holds point `number` of `chain`, and needs no older one.
    ///
    /// # Errors
    /// Fails as [`Self::base_after`] and [`Self::find_point`] do.
    pub async fn newest_point(&self, chain: u64, number: u64) -> Result<Point, ObjstoreError> {
        let base = self.base_after(chain, number).await?;
        let (chain, from) = base.map_or((chain, number), |base| (base.chain, base.first));
        let found = self.search(chain, from, u64::MAX).await?;
        self.check_end(&found.point, found.damage).await?;
        Ok(found.point)
    }

    /// Returns whether a chain after `chain` has any point beyond its point 0.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn has_later_chain(&self, chain: u64) -> Result<bool, ObjstoreError> {
        for later in self.list_chains().await?.into_iter().filter(|id| *id > chain) {
            if self.any_point_number(later).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the last restorable point at or before `at_ms`, in Unix milliseconds, and the newest base that
    /// leads to it. `None` selects the newest point. Between two chains, the point can be much earlier.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if there is none, or fails as [`Self::require_point`] and
    /// [`Self::check_successor`] do.
    pub async fn find_point(&self, at_ms: Option<u64>) -> Result<(Base, Point), ObjstoreError> {
        let limit_ms = at_ms.unwrap_or(u64::MAX);
        let Some(mut base) = self.base_at(limit_ms, (u64::MAX, 0)).await? else {
            let when = if at_ms.is_some() { " at or before that time" } else { "" };
            return Err(ObjstoreError::Invalid(format!(
                "there is no restorable point{when}; check that the URL is that of a schedule with \
                 --continuous, and wait for its first full backup with `flotilla backup schedule --wait` on the \
                 source: `flotilla backup list URL` shows the times"
            )));
        };
        let mut found = self.search(base.chain, base.first, limit_ms).await?;
        // A chain that began while the clock was behind has a gap over the times of older chains.
        let mut chain = base.chain;
        while at_ms.is_some_and(|at_ms| found.point.is_stale_at(at_ms)) {
            let Some(older) = self.base_at(limit_ms, (chain, 0)).await? else { break };
            chain = older.chain;
            let other = self.search(chain, older.first, limit_ms).await?;
            if other.point.time_ms > found.point.time_ms {
                base = older;
                found = other;
            }
        }
        let Found { point, damage } = found;
        if point.time_ms < limit_ms
            && let Err(error) = self.check_end(&point, damage).await
        {
            // The time of a damaged point is also in the point after it.
            let after = self.get_point(point.chain, point.number.saturating_add(2)).await;
            if !after.is_ok_and(|after| after.is_some_and(|it| it.previous_ms > limit_ms)) {
                return Err(error);
            }
        }
        Ok((base, point))
    }

    /// Returns the time of the first restorable point after `point`, in any chain, in Unix milliseconds.
    ///
    /// # Errors
    /// Fails as [`Self::get_point`] does.
    pub async fn next_point_ms(&self, point: &Point) -> Result<Option<u64>, ObjstoreError> {
        if let Some(next) = self.get_point(point.chain, point.number.saturating_add(1)).await? {
            return Ok(Some(next.time_ms));
        }
        let bases = self.read_bases(&mut ChainReport::default()).await?;
        Ok(bases.iter().map(|base| base.first_ms).filter(|first_ms| *first_ms > point.time_ms).min())
    }

    /// Returns the last point of `chain` from number `from` on.
    ///
    /// # Errors
    /// Fails as [`Self::require_point`] does, for `from` and for a damaged point that looks like the end.
    pub async fn last_point(&self, chain: u64, from: u64) -> Result<Point, ObjstoreError> {
        let Found { point: last, damage } = self.search(chain, from, u64::MAX).await?;
        // A corrupt or lost point must not pass for the end of the chain.
        damage.map_or(Ok(()), Err)?;
        if self.head(&Point::key(chain, last.number.saturating_add(2))).await?.is_some() {
            self.require_point(chain, last.number.saturating_add(1)).await?;
        }
        Ok(last)
    }

    /// Checks that the point after point `number`, whose time is `time_ms`, exists or was never written. This
    /// finds any run of up to [`Point::PER_SEGMENT`] lost points that an object of a later point follows.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Chain`] if it is lost, or a [request error](ObjstoreError#request-errors).
    pub async fn check_successor(&self, chain: u64, number: u64, time_ms: u64) -> Result<(), ObjstoreError> {
        let next = number.saturating_add(1);
        let key = Point::key(chain, next);
        let first = next / Point::PER_SEGMENT;
        for segment in [first, first + 1] {
            let listed = self.list_objects(&Point::segment_prefix(chain, segment)).await?;
            let has_later = listed.iter().any(|it| parse_key(&it.key).is_some_and(|name| name.0 > next));
            // The point may have been written during the listing.
            if has_later && self.head(&key).await?.is_none() {
                let reason =
                    format!("it is missing although the chain goes on (`--at {time_ms}` precedes it)");
                return Err(ObjstoreError::Chain { key, error: ChainError::Corrupt(reason) });
            }
        }
        Ok(())
    }

    /// Checks that a search has not stopped at `point` because its successor is corrupt or lost.
    async fn check_end(&self, point: &Point, damage: Option<ObjstoreError>) -> Result<(), ObjstoreError> {
        damage.map_or(Ok(()), Err)?;
        self.check_successor(point.chain, point.number, point.time_ms).await
    }

    /// Returns a point from number `from` on whose successor is missing, corrupt or later than `limit_ms`.
    async fn search(&self, chain: u64, from: u64, limit_ms: u64) -> Result<Found, ObjstoreError> {
        let mut last = self.require_point(chain, from).await?;
        let mut damage = None;
        let mut step = 1_u64;
        let mut is_bounded = false;
        while step > 0 {
            match self.get_point(chain, last.number.wrapping_add(step)).await {
                Ok(Some(point)) if point.number > last.number && point.time_ms <= limit_ms => last = point,
                Err(error) if !error.is_damage() => return Err(error),
                // The last of these bounds is the successor of the result.
                bound => {
                    damage = bound.err();
                    is_bounded = true;
                }
            }
            step = if is_bounded { step / 2 } else { step.saturating_mul(2) };
        }
        Ok(Found { point: last, damage })
    }

    /// Returns the bases whose own objects are intact, oldest first, and adds the others to `report`.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn read_bases(&self, report: &mut ChainReport) -> Result<Vec<Base>, ObjstoreError> {
        let mut bases = Vec::new();
        for (chain, job) in self.list_bases().await? {
            match self.get_json(Base::key(chain, job), Base::from_json).await {
                Ok(base) => bases.extend(base),
                Err(error) if error.is_damage() => report.damaged.push((Base::key(chain, job), error)),
                Err(error) => return Err(error),
            }
        }
        Ok(bases)
    }

    /// Returns the id for a new chain. Writing point 0 takes it.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn next_chain(&self) -> Result<u64, ObjstoreError> {
        Ok(self.list_chains().await?.pop().map_or(1, |newest| newest.saturating_add(1)))
    }

    /// Writes `point`, which commits it. The objects of its increment must have been written.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Exists`] if a different point has its number, or a [request
    /// error](ObjstoreError#request-errors).
    pub async fn put_point(&self, point: &Point) -> Result<(), ObjstoreError> {
        let key = Point::key(point.chain, point.number);
        let json = Bytes::from(point.to_json());
        match self.put(&key, json.clone(), WriteMode::CreateOnly).await {
            Err(ObjstoreError::Exists { .. }) if self.get(&key).await? == json => Ok(()),
            other => other,
        }
    }

    /// Writes `base`, unless an earlier attempt has placed the same dump in the chain.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn put_base(&self, base: &Base) -> Result<(), ObjstoreError> {
        match self.put(&Base::key(base.chain, base.job), base.to_json().into(), WriteMode::CreateOnly).await {
            Err(ObjstoreError::Exists { .. }) => Ok(()),
            other => other,
        }
    }

    /// Records that an operator has promoted the standby whose restore has the id `restore`, at point
    /// `number` of `chain`.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::NotFound`] if the target has no chain, or a [request
    /// error](ObjstoreError#request-errors).
    pub async fn put_promotion(&self, restore: u64, chain: u64, number: u64) -> Result<(), ObjstoreError> {
        // A write could create a bucket or directory that is lost again.
        if self.list_chains().await?.is_empty() {
            return Err(ObjstoreError::NotFound { key: Point::key(chain, 0) });
        }
        self.put(&promotion_key(restore), Bytes::new(), WriteMode::Overwrite).await?;
        self.put(&promoted_point_key(chain, number), Bytes::new(), WriteMode::Overwrite).await
    }

    /// Returns the chain and the number of the last point of `chains` at which a standby was promoted. It
    /// needs no encryption key.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn last_promotion(
        &self,
        chains: RangeInclusive<u64>,
    ) -> Result<Option<(u64, u64)>, ObjstoreError> {
        let prefix = format!("{CONTINUOUS_PREFIX}promoted/");
        let parse = |object: &ListedObject| -> Option<(u64, u64)> {
            let (chain, number) = object.key.strip_prefix(&prefix)?.split_once('-')?;
            Some((chain.parse().ok()?, number.parse().ok()?))
        };
        let objects = self.list_objects(&prefix).await?;
        Ok(objects.iter().filter_map(parse).filter(|(chain, _)| chains.contains(chain)).max())
    }

    /// Returns whether [`Self::put_promotion`] has recorded that some standby was promoted at `point`.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn has_promotion_at(&self, point: &Point) -> Result<bool, ObjstoreError> {
        Ok(self.head(&promoted_point_key(point.chain, point.number)).await?.is_some())
    }

    /// Returns whether [`Self::put_promotion`] has recorded the promotion of `restore`.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn has_promotion(&self, restore: u64) -> Result<bool, ObjstoreError> {
        Ok(self.head(&promotion_key(restore)).await?.is_some())
    }

    /// Records that the source has ended its newest chain on purpose, and is still running.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn put_end(&self) -> Result<(), ObjstoreError> {
        let Some(chain) = self.list_chains().await?.pop() else { return Ok(()) };
        match self.put(&end_key(chain), Bytes::new(), WriteMode::CreateOnly).await {
            Err(ObjstoreError::Exists { .. }) => Ok(()),
            other => other,
        }
    }

    /// Returns whether [`Self::put_end`] has recorded the end of `chain`.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn has_end(&self, chain: u64) -> Result<bool, ObjstoreError> {
        Ok(self.head(&end_key(chain)).await?.is_some())
    }

    /// Takes the dump of `job` and all older ones out of `chain`, and deletes the points up to `after`, which
    /// preceded that dump. Later points stay for a restore that is running, or a standby that lags.
    ///
    /// # Errors
    /// Stops at the first [request error](ObjstoreError#request-errors). Calling it again is safe.
    pub async fn expire_base(&self, chain: u64, job: u64, after: u64) -> Result<(), ObjstoreError> {
        let mut bases = self.list_bases().await?;
        bases.retain(|base| base.0 == chain && base.1 <= job);
        for (chain, job) in bases {
            self.delete(&Base::key(chain, job)).await?;
        }
        // Segments are deleted oldest first, so there is nothing before an empty one.
        let last = after / Point::PER_SEGMENT;
        let mut first = last;
        while first > 0 && !self.list_objects(&Point::segment_prefix(chain, first - 1)).await?.is_empty() {
            first -= 1;
        }
        for segment in first..=last {
            let prefix = Point::segment_prefix(chain, segment);
            self.delete_partial_files(&prefix, after).await?;
            self.delete_points(self.list_objects(&prefix).await?, after).await?;
        }
        Ok(())
    }

    /// Deletes the chains that have no base and an id in `ids`. They must have ended.
    ///
    /// # Errors
    /// Stops at the first [request error](ObjstoreError#request-errors). Calling it again is safe.
    pub async fn delete_unused_chains(&self, ids: Range<u64>) -> Result<(), ObjstoreError> {
        self.delete_partial_files(Base::PREFIX, ids.end.saturating_sub(1)).await?;
        self.delete_partial_files(Point::FIRST_PREFIX, ids.end.saturating_sub(1)).await?;
        let bases = self.list_bases().await?;
        let mut chains = self.list_chains().await?;
        let newest = chains.last().copied();
        chains.retain(|chain| ids.contains(chain) && bases.iter().all(|base| base.0 != *chain));
        for chain in chains {
            let prefix = Point::chain_prefix(chain);
            while self.delete_points(self.list_some_objects(&prefix, LIST_BATCH).await?, u64::MAX).await? {}
            // Files of others may have filled that listing.
            self.delete_points(self.list_objects(&prefix).await?, u64::MAX).await?;
            self.delete_partial_files(&prefix, u64::MAX).await?;
            // The newest point 0 stays, so that no id is used twice.
            if Some(chain) != newest {
                self.delete(&Point::key(chain, 0)).await?;
            }
        }
        Ok(())
    }

    /// Verifies the points and increments that follow `bases`, and adds the result to `report`. The bases
    /// must be of one chain, oldest first, and their dumps must be intact.
    ///
    /// # Errors
    /// Fails only with an error for which [`ObjstoreError::is_corruption`] is false.
    pub async fn verify_points(
        &self,
        bases: &[Base],
        depth: VerifyDepth,
        report: &mut ChainReport,
    ) -> Result<(), ObjstoreError> {
        let (Some(oldest), Some(newest)) = (bases.first(), bases.last()) else { return Ok(()) };
        let chain = oldest.chain;
        // No restore reads point 0, so its key may be retired.
        match self.require_point(chain, 0).await {
            Ok(_) | Err(ObjstoreError::Key(_)) => {}
            Err(error) if error.is_corruption() => report.damaged.push((Point::key(chain, 0), error)),
            Err(error) => return Err(error),
        }
        let concurrency = if depth == VerifyDepth::Deep { CONCURRENCY } else { POINT_CONCURRENCY };
        let mut scan = ChainScan { bases, report, previous_ms: None, last_damaged: 0 };
        let mut next = oldest.after + 1;
        for segment in next / Point::PER_SEGMENT.. {
            let listed = self.list_objects(&Point::segment_prefix(chain, segment)).await?;
            if listed.is_empty() && segment > next.max(newest.first) / Point::PER_SEGMENT {
                break;
            }
            let sizes: BTreeMap<String, u64> = listed.into_iter().map(|it| (it.key, it.size)).collect();
            let was_written = |it: &u64| *it <= newest.first || sizes.contains_key(&Point::key(chain, *it));
            let end =
                (next..(segment + 1) * Point::PER_SEGMENT).rfind(was_written).map_or(next, |last| last + 1);
            let checks: Vec<_> = (next..end).map(|it| self.verify_point(chain, it, depth, &sizes)).collect();
            let mut checks = futures::stream::iter(checks).buffered(concurrency);
            while let Some(result) = checks.next().await {
                match result {
                    Ok(point) => scan.add_point(point),
                    Err(error) if error.is_corruption() => scan.add_damage(chain, next, error),
                    Err(error) => return Err(error),
                }
                next += 1;
            }
        }
        Ok(())
    }

    async fn verify_point(
        &self,
        chain: u64,
        number: u64,
        depth: VerifyDepth,
        sizes: &BTreeMap<String, u64>,
    ) -> Result<Point, ObjstoreError> {
        let point = self.require_point(chain, number).await?;
        for object in &point.objects {
            let length = self.keys().stored_length(object.length);
            let is_listed = sizes.get(&object.key(chain, number)) == Some(&length);
            if depth == VerifyDepth::Deep || !is_listed {
                self.get_increment(&point, object).await?;
            }
        }
        Ok(point)
    }

    /// Deletes the `objects` that belong to a point up to number `through`. Returns whether there were any.
    async fn delete_points(
        &self,
        mut objects: Vec<ListedObject>,
        through: u64,
    ) -> Result<bool, ObjstoreError> {
        objects.retain(|object| parse_key(&object.key).is_some_and(|(number, _)| number <= through));
        for batch in objects.chunks(Point::PER_SEGMENT as usize) {
            let deletes: Vec<_> = batch.iter().map(|object| self.delete(&object.key)).collect();
            futures::stream::iter(deletes).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        }
        Ok(!objects.is_empty())
    }

    /// Deletes what crashed writers have left under `prefix` of a directory, up to number `through`.
    async fn delete_partial_files(&self, prefix: &str, through: u64) -> Result<(), ObjstoreError> {
        if self.bucket().is_some() {
            return Ok(());
        }
        for file in self.list_uploads(prefix).await? {
            if parse_key(&file.key).is_some_and(|(number, _)| number <= through) {
                self.abort_upload(&file.key, &file.upload_id).await?;
            }
        }
        Ok(())
    }

    /// Returns the newest base whose first point is at or before `at_ms`, of those before the chain and job
    /// `below`. It passes over a corrupt base unless that could make a restore get an earlier point.
    async fn base_at(&self, at_ms: u64, below: (u64, u64)) -> Result<Option<Base>, ObjstoreError> {
        let mut bases = self.list_bases().await?;
        bases.retain(|base| *base < below);
        for of_chain in bases.chunk_by(|a, b| a.0 == b.0).rev() {
            let mut damage = None;
            for &(chain, job) in of_chain.iter().rev() {
                match self.get_json(Base::key(chain, job), Base::from_json).await {
                    Ok(Some(base)) if base.first_ms <= at_ms => return Ok(Some(base)),
                    Ok(_) => {}
                    Err(error) if error.is_damage() => damage = Some((chain, error)),
                    Err(error) => return Err(error),
                }
            }
            if let Some((chain, error)) = damage
                && self.get_point(chain, 0).await?.is_none_or(|first| first.time_ms <= at_ms)
            {
                return Err(error);
            }
        }
        Ok(None)
    }

    /// Returns the number of some point of `chain` other than point 0.
    pub(crate) async fn any_point_number(&self, chain: u64) -> Result<Option<u64>, ObjstoreError> {
        let listed = self.list_some_objects(&Point::chain_prefix(chain), LIST_BATCH).await?;
        let mut points = listed.iter().filter(|object| object.key.ends_with(".json"));
        Ok(points.find_map(|object| Some(parse_key(&object.key)?.0)))
    }

    /// Returns the chain and the job of every base, oldest first.
    async fn list_bases(&self) -> Result<Vec<(u64, u64)>, ObjstoreError> {
        let objects = self.list_objects(Base::PREFIX).await?;
        let names = objects.iter().filter_map(|object| parse_key(&object.key));
        let mut bases: Vec<_> = names.filter_map(|(chain, job)| Some((chain, job.parse().ok()?))).collect();
        bases.sort_unstable();
        Ok(bases)
    }

    /// Returns the ids of all chains, oldest first.
    async fn list_chains(&self) -> Result<Vec<u64>, ObjstoreError> {
        let objects = self.list_objects(Point::FIRST_PREFIX).await?;
        let mut chains: Vec<_> = objects.iter().filter_map(|it| Some(parse_key(&it.key)?.0)).collect();
        chains.sort_unstable();
        Ok(chains)
    }

    pub(crate) async fn get_json<T>(
        &self,
        key: String,
        parse: fn(&str, &[u8]) -> Result<T, ChainError>,
    ) -> Result<Option<T>, ObjstoreError> {
        let bytes = match self.get(&key).await {
            Err(ObjstoreError::NotFound { .. }) => return Ok(None),
            other => other?,
        };
        parse(&key, &bytes).map(Some).map_err(|error| ObjstoreError::Chain { key, error })
    }
}

/// Derives the restorable ranges of one chain from its points, which it gets in order.
struct ChainScan<'a> {
    bases: &'a [Base],
    report: &'a mut ChainReport,
    /// The time of the previous point, if it could be read.
    previous_ms: Option<u64>,
    /// The number of the last damaged point, or 0.
    last_damaged: u64,
}

impl ChainScan<'_> {
    fn add_damage(&mut self, chain: u64, number: u64, error: ObjstoreError) {
        self.report.damaged.push((Point::key(chain, number), error));
        self.previous_ms = None;
        self.last_damaged = number;
    }

    fn add_point(&mut self, point: Point) {
        let Point { chain, number, .. } = point;
        if let Some(Err(error)) = self.previous_ms.map(|time_ms| point.check_follows(time_ms)) {
            let key = Point::key(chain, number);
            return self.add_damage(chain, number, ObjstoreError::Chain { key, error });
        }
        self.previous_ms = Some(point.time_ms);
        let mut bases = Vec::new();
        for base in self.bases.iter().filter(|base| base.first == number && base.after >= self.last_damaged) {
            match check_first_point(base, &point) {
                Ok(()) => bases.push(base.clone()),
                Err(error) => self.report.damaged.push((Base::key(chain, base.job), error)),
            }
        }
        match self.report.ranges.last_mut() {
            Some(range) if (range.last.chain, range.last.number + 1) == (chain, number) => {
                range.bases.extend(bases);
                range.last = point;
            }
            _ if bases.is_empty() => {}
            _ => self.report.ranges.push(RestorableRange { bases, last: point }),
        }
    }
}

fn end_key(chain: u64) -> String {
    format!("{CONTINUOUS_PREFIX}ended/{chain:06}")
}

fn promoted_point_key(chain: u64, number: u64) -> String {
    format!("{CONTINUOUS_PREFIX}promoted/{chain:06}-{number:010}")
}

fn promotion_key(restore: u64) -> String {
    format!("{CONTINUOUS_PREFIX}promoted/{restore:016x}")
}

fn check_first_point(base: &Base, first: &Point) -> Result<(), ObjstoreError> {
    if first.time_ms == base.first_ms {
        return Ok(());
    }
    let error = ChainError::Corrupt("it and its first point are from different backups".to_owned());
    Err(ObjstoreError::Chain { key: Base::key(base.chain, base.job), error })
}

/// Splits the name of a claim or an object of a continuous backup, `NUMBER[-SUFFIX].EXTENSION`, into its
/// number and its suffix. Returns `None` for any other key.
pub(crate) fn parse_key(key: &str) -> Option<(u64, &str)> {
    let name = match key.strip_prefix(Claim::PREFIX) {
        Some(name) => name,
        None => key.strip_prefix(CONTINUOUS_PREFIX)?.rsplit_once('/')?.1,
    };
    let stem = name.strip_suffix(".json").or_else(|| name.strip_suffix(".rows"))?;
    let (number, suffix) = stem.split_once('-').unwrap_or((stem, ""));
    Some((number.parse().ok()?, suffix))
}
