//! Reads, writes, verifies and prunes a continuous backup. The [`Target`] is the schedule's prefix, and
//! `flotilla-dump` describes the objects.
//!
//! Points are numbered without gaps, so a reader finds one by binary search. It lists only those
//! around the end that it has found, to tell that end from lost points.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_dump::{Base, CONTINUOUS_PREFIX, ChainError, IncrementObject, Manifest, Point, ShardRows};
use futures::{StreamExt, TryStreamExt};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::error::ObjstoreError;
use crate::target::{ListedObject, Target, WriteMode};
use crate::verify::VerifyDepth;

/// The number of points that are verified, or of objects that are deleted, concurrently.
const CONCURRENCY: usize = 8;
/// The number of objects that the deletion of a whole chain, which can have millions, asks for at a time.
const DELETE_BATCH: usize = 200;

/// The part of one chain that can be restored: every point from the first base's `first` to `last`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestorableRange {
    /// The chain's bases, oldest first. There is at least one.
    pub bases: Vec<Base>,
    /// The chain's newest point.
    pub last: Point,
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
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return decode();
        }
        tokio::task::spawn_blocking(decode).await.unwrap_or(Err(ObjstoreError::Cancelled))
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

    /// Checks that the first point of `base` is the one that it was written with.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Chain`] if it is not, or fails as [`Self::require_point`] does.
    pub async fn check_first_point(&self, base: &Base) -> Result<(), ObjstoreError> {
        if self.require_point(base.chain, base.first).await?.time_ms == base.first_ms {
            return Ok(());
        }
        let error = ChainError::Corrupt("it and its first point are from different backups".to_owned());
        Err(ObjstoreError::Chain { key: Base::key(base.chain, base.job), error })
    }

    /// Returns the newest base, or `None` if the target has no point that can be restored.
    ///
    /// # Errors
    /// Fails as [`Self::get_point`] does.
    pub async fn newest_base(&self) -> Result<Option<Base>, ObjstoreError> {
        self.base_at(u64::MAX, u64::MAX).await
    }

    /// Returns the last restorable point at or before `at_ms`, in Unix milliseconds, and the newest base that
    /// leads to it. `None` selects the newest point. Between two chains, the point can be much earlier.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if there is none, or fails as [`Self::require_point`] and
    /// [`Self::check_successor`] do.
    pub async fn find_point(&self, at_ms: Option<u64>) -> Result<(Base, Point), ObjstoreError> {
        let limit_ms = at_ms.unwrap_or(u64::MAX);
        let Some(mut base) = self.base_at(limit_ms, u64::MAX).await? else {
            let when = if at_ms.is_some() { " at or before that time" } else { "" };
            return Err(ObjstoreError::Invalid(format!(
                "there is no restorable point{when}; use the URL of a schedule that has --continuous, and \
                 see its times with `flotilla backup list URL`"
            )));
        };
        let mut point = self.search(base.chain, base.first, limit_ms).await?;
        // A chain that began while the clock was behind has a gap over the times of older chains.
        let mut chain = base.chain;
        while at_ms.is_some_and(|at_ms| point.is_stale_at(at_ms)) {
            let Some(older) = self.base_at(limit_ms, chain).await? else { break };
            chain = older.chain;
            let found = self.search(chain, older.first, limit_ms).await?;
            if found.time_ms > point.time_ms {
                base = older;
                point = found;
            }
        }
        if point.time_ms < limit_ms {
            self.check_successor(point.chain, point.number, point.time_ms).await?;
        }
        Ok((base, point))
    }

    /// Returns the time of the first restorable point after `point`, in any chain, in Unix milliseconds.
    ///
    /// # Errors
    /// Fails as [`Self::restorable_ranges`] does.
    pub async fn next_point_ms(&self, point: &Point) -> Result<Option<u64>, ObjstoreError> {
        if let Some(next) = self.get_point(point.chain, point.number.saturating_add(1)).await? {
            return Ok(Some(next.time_ms));
        }
        let bases = self.restorable_ranges().await?.into_iter().flat_map(|range| range.bases);
        Ok(bases.map(|base| base.first_ms).filter(|first_ms| *first_ms > point.time_ms).min())
    }

    /// Returns the last point of `chain` from number `from` on whose time is at most `limit_ms`.
    ///
    /// # Errors
    /// Fails as [`Self::require_point`] does, for `from` and for a missing point whose successor exists.
    pub async fn last_point(&self, chain: u64, from: u64, limit_ms: u64) -> Result<Point, ObjstoreError> {
        let last = self.search(chain, from, limit_ms).await?;
        // A lost point must not pass for the end of the chain.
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

    /// Returns a point from number `from` on whose successor is missing or later than `limit_ms`.
    async fn search(&self, chain: u64, from: u64, limit_ms: u64) -> Result<Point, ObjstoreError> {
        let mut last = self.require_point(chain, from).await?;
        let mut step = 1_u64;
        let mut is_bounded = false;
        while step > 0 {
            match self.get_point(chain, last.number.wrapping_add(step)).await? {
                Some(point) if point.number > last.number && point.time_ms <= limit_ms => last = point,
                _ => is_bounded = true,
            }
            step = if is_bounded { step / 2 } else { step.saturating_mul(2) };
        }
        Ok(last)
    }

    /// Returns what can be restored of each chain, oldest first.
    ///
    /// # Errors
    /// Fails as [`Self::last_point`] does.
    pub async fn restorable_ranges(&self) -> Result<Vec<RestorableRange>, ObjstoreError> {
        let mut chains: BTreeMap<u64, Vec<Base>> = BTreeMap::new();
        for (chain, job) in self.list_bases().await? {
            let base = self.get_json(Base::key(chain, job), Base::from_json).await?;
            chains.entry(chain).or_default().extend(base);
        }
        let mut ranges = Vec::new();
        for (chain, bases) in chains {
            let Some(newest) = bases.last() else { continue };
            let last = self.last_point(chain, newest.first, u64::MAX).await?;
            ranges.push(RestorableRange { bases, last });
        }
        Ok(ranges)
    }

    /// Returns the id for a new chain of `cluster`. Writing point 0 claims it.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if the target has the chains of another cluster, because a restore
    /// could not tell them apart. Otherwise fails as [`Self::require_point`] does.
    pub async fn next_chain(&self, cluster: &str) -> Result<u64, ObjstoreError> {
        let Some(newest) = self.list_chains().await?.pop() else { return Ok(1) };
        let owner = self.require_point(newest, 0).await?.cluster;
        if owner != cluster {
            return Err(ObjstoreError::Invalid(format!(
                "the target holds the continuous backup of cluster {owner}, and this is cluster {cluster}; \
                 choose another prefix"
            )));
        }
        Ok(newest.saturating_add(1))
    }

    /// Checks that no other cluster has claimed the prefix, which it can once someone has emptied it.
    ///
    /// # Errors
    /// Fails as [`Self::next_chain`] does, except that a corrupt point 0 passes.
    pub async fn check_owner(&self, cluster: &str) -> Result<(), ObjstoreError> {
        match self.next_chain(cluster).await {
            Err(error) if error.is_corruption() && !error.is_retryable() => Ok(()),
            other => other.map(drop),
        }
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
            other => other.map(drop),
        }
    }

    /// Writes `base`, unless an earlier attempt has placed the same dump in the chain.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn put_base(&self, base: &Base) -> Result<(), ObjstoreError> {
        match self.put(&Base::key(base.chain, base.job), base.to_json().into(), WriteMode::CreateOnly).await {
            Err(ObjstoreError::Exists { .. }) => Ok(()),
            other => other.map(drop),
        }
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

    /// Deletes the chains that have no base and an id below `below`. They must have ended.
    ///
    /// # Errors
    /// Stops at the first [request error](ObjstoreError#request-errors). Calling it again is safe.
    pub async fn delete_unused_chains(&self, below: u64) -> Result<(), ObjstoreError> {
        self.delete_partial_files(Base::PREFIX, below.saturating_sub(1)).await?;
        self.delete_partial_files(Point::FIRST_PREFIX, below.saturating_sub(1)).await?;
        let bases = self.list_bases().await?;
        let mut chains = self.list_chains().await?;
        let newest = chains.last().copied();
        chains.retain(|chain| *chain < below && bases.iter().all(|base| base.0 != *chain));
        for chain in chains {
            let prefix = Point::chain_prefix(chain);
            while self.delete_points(self.list_some_objects(&prefix, DELETE_BATCH).await?, u64::MAX).await? {}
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

    /// Verifies the points and increments of `range`, but not its dumps. Returns the key and the error of
    /// each point that is missing or corrupt, or whose increment is.
    ///
    /// # Errors
    /// Fails only with an error for which [`ObjstoreError::is_corruption`] is false.
    pub async fn verify_points(
        &self,
        range: &RestorableRange,
        depth: VerifyDepth,
    ) -> Result<Vec<(String, ObjstoreError)>, ObjstoreError> {
        let chain = range.last.chain;
        let mut next = range.bases.first().map_or(range.last.number, |base| base.after + 1);
        let mut damaged = Vec::new();
        // No restore reads point 0, so its key may be retired. The next chain cannot start if it is corrupt.
        match self.require_point(chain, 0).await {
            Ok(_) | Err(ObjstoreError::Key(_)) => {}
            Err(error) if error.is_corruption() => damaged.push((Point::key(chain, 0), error)),
            Err(error) => return Err(error),
        }
        let mut previous_ms = None;
        for segment in next / Point::PER_SEGMENT.. {
            let listed = self.list_objects(&Point::segment_prefix(chain, segment)).await?;
            if listed.is_empty() && segment > range.last.number / Point::PER_SEGMENT {
                break;
            }
            // The listing also finds the points after a gap that the search took for the end.
            let sizes: BTreeMap<String, u64> = listed.into_iter().map(|it| (it.key, it.size)).collect();
            let is_point = |number: &u64| sizes.contains_key(&Point::key(chain, *number));
            let end =
                (next..(segment + 1) * Point::PER_SEGMENT).rfind(is_point).map_or(next, |last| last + 1);
            let checks: Vec<_> = (next..end).map(|it| self.verify_point(chain, it, depth, &sizes)).collect();
            let mut checks = futures::stream::iter(checks).buffered(CONCURRENCY);
            while let Some(result) = checks.next().await {
                let key = Point::key(chain, next);
                let expected_ms = previous_ms.take();
                match result {
                    Ok(point) => {
                        previous_ms = Some(point.time_ms);
                        if let Some(Err(error)) = expected_ms.map(|time_ms| point.check_follows(time_ms)) {
                            damaged.push((key.clone(), ObjstoreError::Chain { key, error }));
                        }
                    }
                    Err(error) if error.is_corruption() => damaged.push((key, error)),
                    Err(error) => return Err(error),
                }
                next += 1;
            }
        }
        Ok(damaged)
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

    /// Returns the newest base whose first point is at or before `at_ms`, of the chains before `below`.
    async fn base_at(&self, at_ms: u64, below: u64) -> Result<Option<Base>, ObjstoreError> {
        for (chain, job) in self.list_bases().await?.into_iter().rev().filter(|base| base.0 < below) {
            let base = self.get_json(Base::key(chain, job), Base::from_json).await?;
            if base.as_ref().is_some_and(|base| base.first_ms <= at_ms) {
                return Ok(base);
            }
        }
        Ok(None)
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

    async fn get_json<T>(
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

/// Splits the name of an object of a continuous backup, `NUMBER[-SUFFIX].EXTENSION`, into its number and its
/// suffix. Returns `None` for any other key.
pub(crate) fn parse_key(key: &str) -> Option<(u64, &str)> {
    let (_, name) = key.strip_prefix(CONTINUOUS_PREFIX)?.rsplit_once('/')?;
    let stem = name.strip_suffix(".json").or_else(|| name.strip_suffix(".rows"))?;
    let (number, suffix) = stem.split_once('-').unwrap_or((stem, ""));
    Some((number.parse().ok()?, suffix))
}
