//! Fetches a group's next config, and reports to the controller which one it has settled.

use flotilla_proto::ctrl_v1::{Code as CtrlCode, Registry, Report, ShardConfig};
use flotilla_raft_store::ReplicaId;
use flotilla_shardkv::Outcome;
use flotilla_types::ConfigNum;

use super::Inner;
use crate::replica::reconciler::ActionError;

impl Inner {
    // Whether the controller has recorded this group as initialised, and this member has not been superseded.
    // Until then the group applies no config and so serves nothing: a member that starts with an empty
    // disk could still initialise the group again, which would lose any data in it.
    fn is_recorded_as_initialised(&self, registry: &Registry) -> bool {
        let id = self.group.id();
        registry.groups.iter().any(|record| {
            let same = (record.gid, record.incarnation) == (id.gid.get(), id.incarnation.get());
            same && record.initialised && !record.is_superseded_member(id.member.get())
        })
    }

    // Waits for config `num`, for as long as it takes. An idle leader spends all its time here. The node
    // keeps the topology cache current, so the group asks the controller only for a config that the cache
    // has passed.
    pub(super) async fn fetch_config(&self, num: ConfigNum) -> Result<Outcome, ActionError> {
        let mut topology_rx = self.context.topology.watch();
        let available = topology_rx.wait_for(|cached| {
            cached.config.num >= num.get() && self.is_recorded_as_initialised(&cached.registry)
        });
        let cached = available.await.map_err(|_| ActionError("the node is stopping".to_owned()))?.clone();
        if cached.config.num == num.get() {
            return self.check_incarnation((*cached.config).clone(), &cached.registry);
        }
        match self.context.controller.config(num).await {
            Ok(Some((config, registry))) => self.check_incarnation(config, &registry),
            Ok(None) => Ok(Outcome::Config(None)),
            Err(status) => Err(ActionError(format!("controller: {}", status.message()))),
        }
    }

    // A group that has left may join again under the same gid, while a replica of the old incarnation is
    // still running on a node with a stale topology. That replica must not apply a config for the new
    // incarnation, or both would serve the same shards. `registry` is at least as new as `config`, so it
    // knows which incarnation the config refers to.
    fn check_incarnation(&self, config: ShardConfig, registry: &Registry) -> Result<Outcome, ActionError> {
        // A recovered controller may have a config that differs from the one that other groups have adopted.
        if registry
            .active_recovery()
            .is_some_and(|it| it.phase() == flotilla_proto::ctrl_v1::RecoveryPhase::Pausing)
        {
            return Err(ActionError("a recovery is pausing all shard moves".to_owned()));
        }
        if !is_config_for(self.group.id(), config.num, registry) {
            return Err(ActionError(format!(
                "config {} is for another incarnation of this group",
                config.num
            )));
        }
        Ok(Outcome::Config(Some(config)))
    }

    pub(super) async fn report(&self, settled: ConfigNum) -> Result<Outcome, ActionError> {
        let id = self.group.id();
        let report = Report {
            gid: id.gid.get(),
            incarnation: id.incarnation.get(),
            initialised: true,
            settled: settled.get(),
            member: id.member.get(),
        };
        let response = self.context.controller.report(report).await;
        let response = response.map_err(|status| ActionError(format!("controller: {}", status.message())))?;
        match response.code() {
            CtrlCode::Ok => Ok(Outcome::Reported),
            _ => Err(ActionError(format!("controller: {}", response.message))),
        }
    }
}

/// Returns whether the gid of `replica` means that replica's incarnation of the group in config `num`.
fn is_config_for(replica: ReplicaId, num: u64, registry: &Registry) -> bool {
    let incarnation = replica.incarnation.get();
    // A group starts from the config before its Join, in which it owns no shards.
    let record = registry.group_at(replica.gid.get(), num.max(incarnation));
    record.is_some_and(|record| record.incarnation == incarnation)
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::GroupRecord;
    use flotilla_types::{GroupId, MemberId};

    use super::*;

    #[test]
    fn earlier_incarnation_adopts_no_config_of_a_rejoined_group() {
        let record = |incarnation| GroupRecord { gid: 7, incarnation, ..GroupRecord::default() };
        let replica = |num| ReplicaId { gid: GroupId(7), incarnation: ConfigNum(num), member: MemberId(1) };
        let mut registry = Registry { groups: vec![record(3), record(9)], ..Registry::default() };
        assert_eq!(
            [2, 8, 9, 10].map(|num| is_config_for(replica(3), num, &registry)),
            [true, true, false, false]
        );
        assert_eq!([8, 9, 10].map(|num| is_config_for(replica(9), num, &registry)), [true; 3]);

        registry.groups.remove(0);
        assert!(!is_config_for(replica(3), 9, &registry), "the earlier record has been deleted");
    }
}
