//! Decides whether a cluster is the writer of a schedule's prefix, which is the [`Target`].
//!
//! The newest [`Claim`] names the writer. It is a cluster's own if that cluster has recorded its token or,
//! before cluster version 3, if it has its bootstrap id. A prefix without claims, as releases up to 0.2.0
//! leave it, belongs to a cluster that remembers having written there. In either case the prefix must not
//! have points that the cluster does not know: it would be an old copy of the writer.
//!
//! Claims are only ever created, so none of this needs a bucket that allows deleting or overwriting.

use flotilla_dump::{Claim, MANIFEST_NAME, Point, is_scheduled_name};

use crate::address::TargetAddress;
use crate::chain::parse_key;
use crate::error::ObjstoreError;
use crate::target::{Target, WriteMode};

/// The number of claims that retention leaves. The older one replaces the newer if that is corrupt.
const CLAIMS_KEPT: usize = 2;
/// How the name of a scheduled backup begins, which is with its year.
const NAME_PREFIX: &str = "2";
/// The number of objects that are listed to find a scheduled backup.
const LIST_BATCH: usize = 200;
/// How many points a writer may have written and not recorded.
const UNRECORDED_POINTS_MAX: u64 = 1;
/// The same before cluster version 3, when each leader of release 0.2.0 that fails in time can add one.
const UNRECORDED_POINTS_MAX_BEFORE_TOKENS: u64 = 8;

/// What a cluster's replicated state says about a prefix.
#[derive(Clone, Debug, Default)]
pub struct Writer {
    /// The cluster id.
    pub cluster: String,
    /// The bootstrap id.
    pub bootstrap: u64,
    /// The token of its latest recorded claim, or 0 if it has recorded none.
    pub token: u64,
    /// The token of the claim that this one follows, or 0.
    pub previous_token: u64,
    /// Whether its latest claim is a takeover.
    pub is_takeover: bool,
    /// The chain and the number of its last recorded point at the prefix.
    pub point: Option<(u64, u64)>,
    /// The id of its newest chain at any prefix, or 0.
    pub newest_chain: u64,
    /// Whether it remembers a scheduled backup at the prefix, complete or not.
    pub has_scheduled: bool,
    /// The name of the newest backup that it keeps there, unless its schedule is continuous.
    pub periodic_backup: Option<String>,
}

/// The claims on a prefix.
#[derive(Clone, Debug, Default)]
pub struct Claims {
    /// The newest one that is intact.
    pub newest: Option<Claim>,
    /// The highest number, or 0.
    last_number: u64,
}

impl Claims {
    /// Returns the token of the newest claim, or 0.
    pub fn token(&self) -> u64 {
        self.newest.as_ref().map_or(0, |claim| claim.token)
    }
}

/// What a cluster may do at a prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ownership {
    /// The newest claim is its own.
    Own(Claim),
    /// It may write the next claim: the one that it has recorded, or the first.
    Claimable,
    /// It goes on with periodic backups that it has taken beside another cluster's since before there were
    /// claims. It deletes only its own, and touches no chain.
    Shared,
    /// It must not write, for this reason.
    Foreign(String),
}

impl Target {
    /// Reads the newest claim.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors), or [`ObjstoreError::Key`] without its key.
    pub async fn read_claims(&self) -> Result<Claims, ObjstoreError> {
        self.read_claims_skipping(|_| false).await
    }

    /// Like [`Self::read_claims`], and passes over those whose key is missing. Only a takeover may do that: a
    /// replaced writer would otherwise find its own claim.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn read_claims_for_takeover(&self) -> Result<Claims, ObjstoreError> {
        self.read_claims_skipping(|error| matches!(error, ObjstoreError::Key(_))).await
    }

    async fn read_claims_skipping(&self, skips: fn(&ObjstoreError) -> bool) -> Result<Claims, ObjstoreError> {
        let numbers = self.list_claims().await?;
        let last_number = numbers.last().copied().unwrap_or(0);
        for number in numbers.into_iter().rev() {
            match self.get_json(Claim::key(number), Claim::from_json).await {
                Ok(None) => {}
                Ok(newest) => return Ok(Claims { newest, last_number }),
                Err(error) if error.code() == "dump_damaged" || skips(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Claims { newest: None, last_number })
    }

    /// Returns whether `claim` is still the newest one, without a listing.
    ///
    /// # Errors
    /// Fails as [`Self::read_claims`] does.
    pub async fn is_newest_claim(&self, claim: &Claim) -> Result<bool, ObjstoreError> {
        // Claims are deleted oldest first, so a successor that is missing before `claim` never existed.
        if self.head(&Claim::key(claim.number.saturating_add(1))).await?.is_some() {
            return Ok(false);
        }
        match self.get_json(Claim::key(claim.number), Claim::from_json).await {
            Err(error) if error.is_damage() => Ok(false),
            found => Ok(found?.as_ref() == Some(claim)),
        }
    }

    /// Returns what `writer` may do. Its state must have been read before `claims`. If that state has changed
    /// since, [`Ownership::Foreign`] may be wrong.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn ownership(&self, claims: &Claims, writer: &Writer) -> Result<Ownership, ObjstoreError> {
        let is_pending = writer.token != 0 && writer.previous_token == claims.token();
        if is_pending && writer.is_takeover {
            return Ok(Ownership::Claimable);
        }
        let first_chain = claims.newest.as_ref().map_or(0, |claim| claim.first_chain);
        let cluster = match &claims.newest {
            Some(claim) => Some(claim.cluster.clone()),
            None => self.newest_chain_start().await?.map(|point| point.cluster),
        };
        if let Some(cluster) = cluster.filter(|cluster| *cluster != writer.cluster) {
            if first_chain == 0 && self.has_periodic_backup(writer).await? {
                return Ok(Ownership::Shared);
            }
            let own = &writer.cluster;
            return Ok(Ownership::Foreign(format!(
                "it holds the backups of cluster {cluster}, and this is cluster {own}"
            )));
        }
        let foreign = |reason: &str| Ok(Ownership::Foreign(reason.to_owned()));
        let is_other_cluster = match &claims.newest {
            Some(claim) => claim.bootstrap != writer.bootstrap,
            None => !writer.has_scheduled && writer.point.is_none() && self.has_backups().await?,
        };
        if is_other_cluster {
            return foreign(
                "it holds the backups of another cluster with the same id, such as an earlier installation",
            );
        }
        let is_own = |claim: &&Claim| claim.token == writer.token || !claim.is_recorded;
        let ownership = match &claims.newest {
            None => Ownership::Claimable,
            Some(_) if is_pending => Ownership::Claimable,
            newest => match newest.as_ref().filter(is_own) {
                Some(claim) => Ownership::Own(claim.clone()),
                None => return foreign(Writer::OLD_COPY),
            },
        };
        if !self.has_unknown_points(writer, first_chain).await? {
            Ok(ownership)
        } else if claims.newest.is_none() && self.has_periodic_backup(writer).await? {
            Ok(Ownership::Shared)
        } else {
            foreign(Writer::OLD_COPY)
        }
    }

    /// Writes the claim that follows `claims`, with the token of `writer` or, if it records none, with
    /// `unrecorded_token`. Returns `None` if that number is taken. `recovery` is as for [`Claim::history`].
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn put_claim(
        &self,
        claims: &Claims,
        writer: &Writer,
        unrecorded_token: u64,
        recovery: u64,
    ) -> Result<Option<Claim>, ObjstoreError> {
        let is_recorded = writer.token != 0;
        let (history_seed, first_chain) = match &claims.newest {
            _ if writer.is_takeover => (writer.token, self.next_chain().await?),
            Some(claim) => (claim.history_seed, claim.first_chain),
            None => match self.newest_chain_start().await? {
                Some(point) => (point.history ^ recovery, 0),
                None if is_recorded => (writer.bootstrap, 0),
                // A leader of release 0.2.0 may start a chain, and its history would be 0.
                None => (recovery, 0),
            },
        };
        let claim = Claim {
            number: claims.last_number.saturating_add(1),
            cluster: writer.cluster.clone(),
            bootstrap: writer.bootstrap,
            token: if is_recorded { writer.token } else { unrecorded_token },
            is_recorded,
            history_seed,
            first_chain,
        };
        match self.put(&Claim::key(claim.number), claim.to_json().into(), WriteMode::CreateOnly).await {
            Err(ObjstoreError::Exists { .. }) => Ok(None),
            result => result.map(|()| Some(claim)),
        }
    }

    /// Deletes the claims that are no longer needed.
    ///
    /// # Errors
    /// Stops at the first [request error](ObjstoreError#request-errors). Calling it again is safe.
    pub async fn delete_old_claims(&self) -> Result<(), ObjstoreError> {
        let numbers = self.list_claims().await?;
        for number in &numbers[..numbers.len().saturating_sub(CLAIMS_KEPT)] {
            self.delete(&Claim::key(*number)).await?;
        }
        Ok(())
    }

    /// Checks that the target is not the prefix of a schedule. A dump there would hide a continuous backup,
    /// because a restore looks for a manifest first.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if it is, or a [request error](ObjstoreError#request-errors).
    pub async fn check_not_scheduled(&self) -> Result<(), ObjstoreError> {
        if matches!(self.address(), TargetAddress::MigrationStore { .. })
            || (self.list_claims().await?.is_empty() && self.next_chain().await? == 1)
        {
            return Ok(());
        }
        let address = self.address();
        Err(ObjstoreError::Invalid(format!(
            "{address} is the prefix of a backup schedule; choose another prefix"
        )))
    }

    /// Returns the name of the newest complete scheduled backup. It lists the files of all of them.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn newest_scheduled_backup(&self) -> Result<Option<String>, ObjstoreError> {
        let objects = self.list_objects(NAME_PREFIX).await?;
        let names = objects.iter().filter_map(|it| it.key.strip_suffix(MANIFEST_NAME)?.strip_suffix('/'));
        Ok(names.filter(|name| is_scheduled_name(name)).max().map(str::to_owned))
    }

    async fn has_periodic_backup(&self, writer: &Writer) -> Result<bool, ObjstoreError> {
        let Some(name) = &writer.periodic_backup else { return Ok(false) };
        Ok(self.head(&format!("{name}/{MANIFEST_NAME}")).await?.is_some())
    }

    /// Returns whether a chain has points that `writer` cannot have written. Those of the chains before
    /// `first_chain` are known to be foreign.
    async fn has_unknown_points(&self, writer: &Writer, first_chain: u64) -> Result<bool, ObjstoreError> {
        if self.has_later_chain(writer.newest_chain.max(first_chain.saturating_sub(1))).await? {
            return Ok(true);
        }
        let Some((chain, number)) = writer.point.filter(|(chain, _)| *chain >= first_chain) else {
            return Ok(false);
        };
        let slack =
            if writer.token == 0 { UNRECORDED_POINTS_MAX_BEFORE_TOKENS } else { UNRECORDED_POINTS_MAX };
        let last = number.saturating_add(slack);
        if self.head(&Point::key(chain, last.saturating_add(1))).await?.is_some() {
            return Ok(true);
        }
        // Retention may have deleted that point.
        Ok(unless_unreadable(self.newest_base().await)?
            .is_some_and(|it| it.chain == chain && it.first > last))
    }

    /// Returns whether there is a point, or any file of a scheduled backup.
    async fn has_backups(&self) -> Result<bool, ObjstoreError> {
        let objects = self.list_some_objects(NAME_PREFIX, LIST_BATCH).await?;
        Ok(objects.iter().any(|object| is_scheduled_name(&object.key)) || self.has_later_chain(0).await?)
    }

    /// Returns point 0 of the newest chain or, if that is damaged, another of its points.
    async fn newest_chain_start(&self) -> Result<Option<Point>, ObjstoreError> {
        let chain = self.next_chain().await? - 1;
        if chain == 0 {
            return Ok(None);
        }
        if let Some(first) = unless_unreadable(self.get_point(chain, 0).await)? {
            return Ok(Some(first));
        }
        let Some(number) = self.any_point_number(chain).await? else { return Ok(None) };
        unless_unreadable(self.get_point(chain, number).await)
    }

    /// Returns the numbers of all claims, oldest first.
    async fn list_claims(&self) -> Result<Vec<u64>, ObjstoreError> {
        let objects = self.list_objects(Claim::PREFIX).await?;
        let mut numbers: Vec<_> = objects.iter().filter_map(|it| Some(parse_key(&it.key)?.0)).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
}

impl Writer {
    /// The reason for refusing a cluster whose state is older than the prefix.
    pub const OLD_COPY: &str = "it has backups of this cluster that are newer than the cluster's own state, so \
                                this is a copy of its disks, its controller has lost data, or the URL has changed";
}

/// Treats an object as missing if it is damaged, or if its key has been retired.
fn unless_unreadable<T>(result: Result<Option<T>, ObjstoreError>) -> Result<Option<T>, ObjstoreError> {
    match result {
        Err(error) if error.is_damage() || matches!(error, ObjstoreError::Key(_)) => Ok(None),
        other => other,
    }
}
