//! The decisions of a cutover, without I/O. Each error is a message for the operator.

use std::time::Duration;

use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_proto::ctrl_v1::access::User;
use flotilla_proto::format;
use flotilla_proto::migration_v1::{
    Backups, ChangeCutoverRequest, Cutover, CutoverState, RestoreOutcome, RestoreRecord, Standby,
};
use flotilla_proto::restore_v1::RunRequest;

use super::{IN_DOUBT_ADVICE, Options};
use crate::users::AccessReport;

pub(super) const LIFTING: &str = "waiting for every group of the source to lift its fence";

/// What one pass has read from the two clusters.
#[derive(Clone, Debug)]
pub(super) struct Facts {
    /// The source's cluster id.
    pub source: String,
    pub backups: Backups,
    /// The source's clock, as Unix milliseconds.
    pub now_ms: u64,
    /// The standby's cluster id.
    pub standby: String,
    /// The addresses that the source names to its clients once the cutover is done.
    pub endpoints: Vec<String>,
    /// The standby's latest restore. Its id is 0 if there is none.
    pub restore: RestoreRecord,
    pub standby_has_schedule: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Step {
    /// Check the users, and create the record.
    Begin(ChangeCutoverRequest),
    Change(ChangeCutoverRequest),
    /// Check the users again, now that the fence keeps them from changing, and commit.
    Commit(ChangeCutoverRequest),
    /// Promote the standby, give it the settings and the schedule, and record that the cutover is done.
    Open(RunRequest),
    Wait(String),
    Finish,
}

impl Facts {
    pub fn cutover(&self) -> Cutover {
        self.backups.cutover.clone().unwrap_or_default()
    }

    pub fn next_step(&self, max_lag: Duration) -> Result<Step, String> {
        let cutover = self.cutover();
        match cutover.state() {
            CutoverState::Unspecified | CutoverState::Cancelled => {
                self.following_standby()?;
                Ok(Step::Begin(ChangeCutoverRequest {
                    standby: self.standby.clone(),
                    restore: self.restore.id,
                    ..cutover.change_to(CutoverState::Preparing)
                }))
            }
            CutoverState::Cancelling => Ok(Step::Wait(LIFTING.to_owned())),
            _ if cutover.is_in_doubt() => Err(in_doubt()),
            _ if cutover.standby != self.standby => {
                Err(format!("the cutover is to cluster {}, not to {}", cutover.standby, self.standby))
            }
            CutoverState::Done => Ok(Step::Finish),
            _ if self.is_abandoned(&cutover) => {
                Err("the standby's restore was abandoned; run `flotilla restore URL --follow` again"
                    .to_owned())
            }
            CutoverState::Preparing => {
                let lag_ms = self.now_ms.saturating_sub(self.following_standby()?.point_ms);
                if Duration::from_millis(lag_ms) <= max_lag {
                    return Ok(Step::Change(cutover.change_to(CutoverState::Fencing)));
                }
                let lag = format::millis(lag_ms);
                Ok(self.wait(&format!(
                    "the standby is {lag} behind, and --max-lag is {}",
                    format::duration(max_lag)
                )))
            }
            CutoverState::Fencing => Ok(Step::Wait("waiting for every group of the source".to_owned())),
            CutoverState::Fenced => self.step_after_fence(&cutover),
            CutoverState::Committed => Ok(Step::Open(RunRequest {
                promote: true,
                restore_id: cutover.restore,
                chain: cutover.chain,
                min_point: cutover.point,
                ..RunRequest::default()
            })),
        }
    }

    fn step_after_fence(&self, cutover: &Cutover) -> Result<Step, String> {
        let Some(last) = self.backups.last_point_of(cutover) else {
            return Ok(self.wait("the source is writing its last point"));
        };
        // The time tells the point from one with the same numbers under an earlier URL of the schedule.
        let has_last =
            |it: &Standby| it.base.chain == last.id && it.point >= last.number && it.point_ms >= last.time_ms;
        match &self.restore.standby {
            // An operator's promotion does no harm once the standby has the last point.
            Some(standby) if has_last(standby) => {
                let mut commit = cutover.change_to(CutoverState::Committed);
                for endpoint in &self.endpoints {
                    commit.endpoints.push(endpoint.clone());
                    if !commit.has_valid_endpoints() {
                        commit.endpoints.pop();
                    }
                }
                Ok(Step::Commit(ChangeCutoverRequest { chain: last.id, point: standby.point, ..commit }))
            }
            _ => {
                let point = self.following_standby()?.point;
                Ok(self.wait(&format!("the standby has point {point} of {}", last.number)))
            }
        }
    }

    /// Checks that the users which the standby has read from the bucket are those of the fenced `source`.
    pub fn check_backup_users(&self, source: &AccessRules) -> Result<(), String> {
        if self.restore.standby.as_ref().is_some_and(|it| it.access_digest == source.digest()) {
            return Ok(());
        }
        Err("the backup's users and roles are not the source's, so its data may be forged too; check who can \
             write to the bucket, and start again with an encrypted backup"
            .to_owned())
    }

    /// Returns the standby's state if it follows the chain that the source is writing.
    fn following_standby(&self) -> Result<&Standby, String> {
        let chain = self.backups.chain.as_ref().ok_or(
            "the source has no continuous backup; start one with `flotilla backup schedule URL --continuous`",
        )?;
        let is_standby = |it: &&Standby| it.follows && self.restore.outcome() != RestoreOutcome::Abandoned;
        let standby = self.restore.standby.as_ref().filter(is_standby).ok_or_else(|| {
            let advice = match self.standby == self.source {
                true => "it is the source, so give --to the addresses of its standby",
                false => "run `flotilla restore URL --follow` on it",
            };
            format!("cluster {} is not a standby; {advice}", self.standby)
        })?;
        if self.restore.source != self.source {
            return Err(format!("the standby follows cluster {}, not {}", self.restore.source, self.source));
        }
        let problem = if self.is_promoted() {
            "was promoted by `flotilla restore --promote`, and may lack the source's latest writes; keep \
             only one of the two clusters"
        } else if standby.point == 0 {
            "is still loading its base; wait until its `flotilla status` shows a lag"
        } else if standby.base.chain != chain.id || chain.base == 0 {
            "does not follow the source's current chain; compare their URLs, or wait for its new base"
        } else {
            return Ok(standby);
        };
        Err(format!("the standby {problem}"))
    }

    /// Adds the failures that either cluster reports to `reason`.
    fn wait(&self, reason: &str) -> Step {
        let mut reason = reason.to_owned();
        if let Some(chain) = self.backups.chain.as_ref().filter(|chain| !chain.error.is_empty()) {
            reason += &format!("; the source reports: {}", chain.error);
        }
        if let Some(failure) = self.restore.standby.as_ref().and_then(|standby| standby.failure.as_ref()) {
            reason += &format!("; the standby reports: {}", failure.message);
        }
        Step::Wait(reason)
    }

    pub fn is_promoted(&self) -> bool {
        self.restore.outcome() == RestoreOutcome::Published
            || self.restore.open_standby().is_some_and(|standby| standby.stop_point != 0)
    }

    /// Returns whether the restore that `cutover` names can never be published. Its id is never used again.
    fn is_abandoned(&self, cutover: &Cutover) -> bool {
        // A standby without any record may have lost it in a recovery, after it was opened.
        ![0, cutover.restore].contains(&self.restore.id)
            || self.restore.outcome() == RestoreOutcome::Abandoned
    }
}

fn in_doubt() -> String {
    format!("a recovery has lost the outcome of the source's cutover; {IN_DOUBT_ADVICE}")
}

/// Checks that `cutover` may be cancelled, and returns whether its standby is guaranteed never to open.
pub(super) fn check_cancel(cutover: &Cutover, facts: Option<&Facts>, force: bool) -> Result<bool, String> {
    let state = cutover.state();
    let standby = &cutover.standby;
    if state == CutoverState::Done {
        return Err(format!("the cutover to cluster {standby} is done, and cannot be cancelled"));
    }
    if cutover.is_in_doubt() && !force {
        return Err(in_doubt());
    }
    let names_standby = state.is_active() && !cutover.is_in_doubt();
    let never_opens = match facts {
        None => force,
        Some(facts) if names_standby && facts.standby != *standby => {
            return Err(format!("the cutover is to cluster {standby}, not to {}", facts.standby));
        }
        Some(facts) if state != CutoverState::Preparing && facts.is_promoted() => {
            return Err("the standby has been opened, so the source must stay fenced".to_owned());
        }
        Some(facts) if names_standby => facts.is_abandoned(cutover),
        Some(_) => force,
    };
    if state == CutoverState::Committed && !never_opens {
        return Err(format!(
            "the cutover is committed, so cluster {standby} may serve clients. Finish the cutover, or run \
             `flotilla restore --abandon --force` on that cluster and cancel with --to. If it is lost, \
             destroy it and cancel with --force instead of --to"
        ));
    }
    Ok(never_opens)
}

/// Checks that the source's users will have the same access on the standby, as far as `options` demand it.
/// Opening the standby adds and enables them, but it keeps its own users and roles of the same names.
/// Returns the differences that `force` has accepted.
pub(super) fn check_users(
    source: &AccessReport,
    standby: &AccessReport,
    options: Options,
) -> Result<Vec<String>, String> {
    let conflicts = match (source.status.enforced, standby.status.enforced) {
        (true, false) if !options.insecure => {
            return Err("the source is secure, but the standby is open and would serve its data to anyone; \
                        start the standby's nodes with --certs-dir, or add --insecure to accept that"
                .to_owned());
        }
        (_, false) => Vec::new(),
        (false, true) => vec![("requires credentials, unlike the source".to_owned(), "use an open standby")],
        (true, true) => find_conflicts(&source.rules, &standby.rules),
    };
    if options.force || conflicts.is_empty() {
        return Ok(conflicts
            .into_iter()
            .map(|(conflict, _)| format!("the new cluster {conflict}"))
            .collect());
    }
    let problems: Vec<_> = conflicts.iter().map(|(conflict, cure)| format!("{conflict}; {cure}")).collect();
    Err(format!("the standby {}, or add --force if that is intended", problems.join(". It also ")))
}

/// Describes the standby's `own` rules that would change the access of a user of `source`, each with its
/// cure. It names all of them, because `--force` accepts all.
fn find_conflicts(source: &AccessRules, own: &AccessRules) -> Vec<(String, &'static str)> {
    let users = source.users.iter().filter(|it| own.user(&it.name).is_some_and(|own| own != *it));
    let roles = source.roles.iter().filter(|it| own.role(&it.name).is_some_and(|own| own != *it));
    let users = users.map(|user| format!("user {}", user.name));
    let different: Vec<_> = users.chain(roles.map(|role| format!("role {}", role.name))).collect();
    let is_cut_off = |it: &&User| {
        it.tokens.is_empty() && own.certificate_cutoff_ms(&it.name) > source.certificate_cutoff_ms(&it.name)
    };
    let cut_off: Vec<_> = source.users.iter().filter(is_cut_off).map(|user| user.name.as_str()).collect();
    let mut conflicts = Vec::new();
    if !different.is_empty() {
        let conflict = format!("keeps its own, different {} in place of the source's", different.join(", "));
        conflicts.push((conflict, "delete each there"));
    }
    if !cut_off.is_empty() {
        let conflict = format!(
            "has deleted users named {}, and refuses the earlier certificates for those names",
            cut_off.join(", ")
        );
        conflicts.push((conflict, "give each such user a token"));
    }
    conflicts
}
