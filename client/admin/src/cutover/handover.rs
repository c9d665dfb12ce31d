//! Gives the standby what a backup does not include: the source's cluster settings and backup schedule.
//!
//! Both steps only fill in what the standby lacks. They can therefore be repeated, and they keep what an
//! operator has chosen for the new cluster. A refusal does not stop the cutover, because clients are waiting.

use std::time::Duration;

use flotilla_client::rpc::LeaderCall;
use flotilla_client::{Admin, ClientError};
use flotilla_proto::ctrl_v1::Registry;
use flotilla_proto::ctrl_v1::settings::{
    BALANCE_REPLICAS_AFTER_MS_AT_INIT, REPLICAS_AT_INIT, SETTINGS, Setting,
};
use flotilla_proto::format;
use flotilla_proto::migration_v1::{BackupSchedule, ChangeCode, JobTarget, SetScheduleRequest};
use flotilla_types::cluster_version::THIRD;

use super::plan::Facts;
use super::{CutoverError, is_outage};

/// How long the standby's leader may work on the schedule, for which it asks the bucket.
const SCHEDULE_WORK_TIME: Duration = Duration::from_secs(30);

/// A cluster setting that is set on the source, and has another value on the standby.
#[derive(Clone, Copy)]
pub struct DifferentSetting {
    /// The setting.
    pub setting: &'static Setting,
    /// The source's value, in the setting's unit.
    pub source: u64,
    /// The standby's value, or `None` if it is unset.
    pub standby: Option<u64>,
}

impl DifferentSetting {
    /// Returns whether a standby with `nodes` usable nodes takes the source's value.
    fn is_copied(&self, nodes: u64) -> bool {
        match self.setting.name {
            // They would create groups on the standby's nodes, whose operator has chosen otherwise.
            "groups-per-node" | "auto-groups" => false,
            "replicas" => {
                let at_init = u64::from(REPLICAS_AT_INIT);
                self.standby == Some(at_init) && (at_init..=nodes).contains(&self.source)
            }
            "balance-replicas-after" => self.standby.is_none_or(|it| it == BALANCE_REPLICAS_AFTER_MS_AT_INIT),
            _ => self.standby.is_none(),
        }
    }
}

/// Returns the cluster settings in which `standby` differs from what is set on `source`.
///
/// After a cutover, those are the ones that an operator has set on the standby, and those that create groups.
/// `replicas` is never lowered, and is raised only from the value of `flotilla init`, given enough nodes.
///
/// # Errors
/// [`CutoverError::Source`] or [`CutoverError::Standby`] if that cluster's controller does not respond.
pub async fn different_settings(
    source: &Admin,
    standby: &Admin,
) -> Result<Vec<DifferentSetting>, CutoverError> {
    let (source, standby) = read_registries(source, standby).await?;
    Ok(compare(&source, &standby))
}

async fn read_registries(source: &Admin, standby: &Admin) -> Result<(Registry, Registry), CutoverError> {
    let (source, standby) = tokio::join!(source.registry(), standby.registry());
    Ok((source.map_err(CutoverError::Source)?, standby.map_err(CutoverError::Standby)?))
}

fn compare(source: &Registry, standby: &Registry) -> Vec<DifferentSetting> {
    let difference = |setting: &'static Setting| {
        let source = setting.value(&source.settings.unwrap_or_default())?;
        let standby = setting.value(&standby.settings.unwrap_or_default());
        (standby != Some(source)).then_some(DifferentSetting { setting, source, standby })
    };
    SETTINGS.iter().filter_map(difference).collect()
}

/// Returns the name and the value of each setting to change on the standby.
pub(super) fn settings_to_copy(source: &Registry, standby: &Registry) -> Vec<(&'static str, String)> {
    let nodes = standby.nodes.iter().filter(|record| !record.drained).count() as u64;
    let copied = compare(source, standby).into_iter().filter(|difference| difference.is_copied(nodes));
    let change = |DifferentSetting { setting, source, .. }| {
        (setting.name, format!("{source}{}", setting.duration_unit.unwrap_or_default()))
    };
    copied.map(change).collect()
}

/// Copies the cluster settings, and returns the standby's refusals.
pub(super) async fn copy_settings(source: &Admin, standby: &Admin) -> Result<Vec<String>, CutoverError> {
    let (from, to) = read_registries(source, standby).await?;
    let mut refusals = Vec::new();
    for (name, value) in settings_to_copy(&from, &to) {
        match standby.configure(name, &value).await {
            Ok(_) => {}
            Err(error) if is_outage(&error) => return Err(CutoverError::Standby(error)),
            Err(error) => refusals.push(format!("cannot set {name}={value} on the standby: {error}")),
        }
    }
    Ok(refusals)
}

/// Returns the request for a standby of `cluster_version`, unless it has a schedule.
///
/// The standby takes over the source's prefix, or a restore from that well-known URL would silently lack
/// every write since the cutover. Before cluster version 3 it cannot, and gets a prefix next to that one.
pub(super) fn schedule_request(facts: &Facts, cluster_version: u32) -> Option<SetScheduleRequest> {
    let schedule = facts.backups.schedule.clone().filter(|_| !facts.standby_has_schedule)?;
    let take_over = cluster_version >= THIRD;
    // The standby may know the location, and its credentials, by other names than the source.
    let url = match take_over {
        true => facts.restore.url.clone(),
        false => format!("{}-{:.8}", facts.restore.url.trim_end_matches('/'), facts.standby),
    };
    let credentials = facts.restore.standby.as_ref()?.credentials.clone();
    let target = Some(JobTarget { url, credentials, ..JobTarget::default() });
    let schedule = Some(BackupSchedule { target, ..schedule });
    Some(SetScheduleRequest { schedule, take_over, ..SetScheduleRequest::default() })
}

/// Makes the open standby continue the source's backups. Returns why it has not, if that is so.
pub(super) async fn copy_schedule(standby: &Admin, facts: &Facts) -> Option<String> {
    let set = async {
        let version = standby.query(None).await?.config.map_or(0, |config| config.cluster_version);
        let Some(request) = schedule_request(facts, version) else { return Ok(None) };
        let call = LeaderCall::write("the change of the standby's backup schedule", request);
        let response = LeaderCall { work_time: SCHEDULE_WORK_TIME, ..call }.run(standby.client()).await?;
        Ok::<_, ClientError>((response.code() != ChangeCode::Accepted).then_some(response.message))
    };
    let reason = set.await.unwrap_or_else(|error| Some(error.to_string()))?;
    // The source is about to forget these.
    let BackupSchedule { interval_ms, keep, .. } = facts.backups.schedule.as_ref()?;
    let every = format::millis(*interval_ms);
    Some(format!("the standby has not taken the source's schedule (every {every}, keeping {keep}): {reason}"))
}
