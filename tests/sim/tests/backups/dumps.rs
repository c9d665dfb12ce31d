//! The lease of a freeze, the rate limits of a backup, and a dump whose replica is being reopened.

use flotilla_cloud_migration::{JobOptions, JobState};
use flotilla_proto::freeze_v1::FreezeRequest;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::kv_v1::Code;
use flotilla_shardkv::api::freeze::RenewFreeze;
use flotilla_sim::migration_workload::MigrationWorkload;
use tokio::time::{Instant, sleep};

use super::simulate;
use crate::scripted::{
    FREEZE_ID, SECOND, freeze, freeze_service, leader_replica, poll_every, wait_for_state, wait_until,
};

#[test]
fn freeze_expires_unless_renewed() {
    simulate(1, &[1, 2, 3], async |world, client| {
        let renew = async || {
            let step = Some(Step::Renew(RenewFreeze { freeze: FREEZE_ID }));
            let response = freeze_service(&world, 1).step(FreezeRequest { gid: 1, step }).await;
            response.expect("a response").into_inner().code()
        };
        freeze(&world, 1, 3 * SECOND).await;
        for _ in 0..10 {
            sleep(SECOND).await;
            assert_eq!(renew().await, Code::Ok);
        }
        client.put("key", "value").await.expect_err("the group is still frozen");
        sleep(4 * SECOND).await;
        client.put("key", "value").await.expect("the group has thawed itself");
        assert_eq!(renew().await, Code::OutDated);
    });
}

#[test]
fn dump_waits_for_reopened_replica() {
    simulate(4, &[1], async |world, _| {
        let controller = world.host(1).with_node(|node| node.replicas().controller());
        let controller = controller.flatten().expect("a controller replica");
        let mut backups = MigrationWorkload::new(world.clone());
        let id = backups.start_with(JobOptions::default()).await.expect("the backup starts");
        let group = || controller.machine().migrations().get(&id)?.group(1).cloned();
        // The job assigns the group within milliseconds of its acknowledgement of the freeze.
        poll_every(SECOND / 1000, "the group is frozen", || group()?.ack).await;
        let replica = leader_replica(&world, 1);
        replica.shutdown().await;
        replica.stopped().await;
        drop(replica);
        assert!(group().is_some_and(|group| !group.pinned), "the replica stopped too late");

        // The node reopens the stopped replica at its next periodic check.
        let pinned = wait_until("a checkpoint is taken", || group().filter(|group| group.pinned)).await;
        assert_eq!((pinned.assignment, pinned.lost_nodes), (1, Vec::new()));
        wait_for_state(&backups, id, JobState::Done).await;
    });
}

mod full {
    use super::*;

    #[test]
    fn dump_and_upload_run_at_their_rate_limits() {
        const RATE: u64 = 10_000;
        simulate(4, &[1, 2, 3], async |world, client| {
            for number in 0..80 {
                client.put(format!("key{number}"), vec![b'v'; 5000]).await.expect("a write");
            }
            let options = JobOptions {
                file_bytes: 20_000,
                dump_bytes_per_second: RATE,
                upload_bytes_per_second: RATE,
                uncompressed: true,
                ..JobOptions::default()
            };
            let mut backups = MigrationWorkload::new(world);
            let id = backups.start_with(options).await.expect("the backup starts");
            wait_for_state(&backups, id, JobState::Dump).await;
            for next in [JobState::Upload, JobState::Done] {
                let started = Instant::now();
                wait_for_state(&backups, id, next).await;
                let rate = 80.0 * 5000.0 / started.elapsed().as_secs_f64();
                assert!((0.9..1.1).contains(&(rate / RATE as f64)), "{rate} bytes per second before {next}");
            }
        });
    }
}
