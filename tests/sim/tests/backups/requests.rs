//! Requests to the controller that are repeated after the cluster has changed.

use flotilla_client::GroupId;
use flotilla_cloud_migration::{JobState, JobTarget};
use flotilla_env::net::GrpcService;
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{Code, Move, MoveRequest};
use flotilla_proto::identity::with_identity;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{ChangeCode, StartRequest};
use flotilla_sim::host::Crash;
use flotilla_sim::migration_workload::{MigrationWorkload, url};
use flotilla_sim::net::{address, connect};
use flotilla_sim::world::World;
use tokio::time::sleep;

use super::{converge, simulate};
use crate::scripted::{self, SECOND, leader, wait_for_state};

fn connect_to_controller(world: &World) -> GrpcService {
    connect(&world.client_env(1), &address(leader(world, 0)))
}

#[test]
fn repeated_start_gets_its_job_after_that_is_done() {
    simulate(1, &[1, 2, 3], async |world, _| {
        let start = async |request_id| {
            let target = Some(JobTarget { url: url("dump"), ..JobTarget::default() });
            let request = StartRequest { request_id, target, ..StartRequest::default() };
            let mut grpc = MigrationServiceClient::new(connect_to_controller(&world));
            grpc.start(with_identity(request, Some(world.cluster()))).await.expect("a response").into_inner()
        };
        let id = start(7).await.id;
        wait_for_state(&MigrationWorkload::new(world.clone()), id, JobState::Done).await;
        assert_eq!(start(8).await.code(), ChangeCode::Refused, "the prefix is in use");
        let job = start(7).await.job.expect("the job");
        assert_eq!((job.id, job.state()), (id, JobState::Done));
    });
}

#[test]
fn repeated_move_gets_its_response_after_its_target_has_failed() {
    let plan = scripted::plan(4, 2, vec![(1, vec![1, 2, 3]), (2, vec![4])]);
    scripted::with_cluster(plan, async |world, client| {
        converge(&world, &client).await;
        let send = async |request_id, gid: GroupId| {
            let r#move = Some(Move { shard: 0, gid: gid.get(), ..Move::default() });
            let request = with_identity(MoveRequest { request_id, r#move }, Some(world.cluster()));
            let response = ShardCtrlerServiceClient::new(connect_to_controller(&world)).r#move(request).await;
            response.expect("a response").into_inner().response.expect("the leader").code()
        };
        assert_eq!([send(7, GroupId(2)).await, send(8, GroupId(1)).await], [Code::Ok; 2]);
        converge(&world, &client).await;
        world.crash(4, Crash::Kill);
        sleep(10 * SECOND).await;
        assert_eq!([send(7, GroupId(2)).await, send(9, GroupId(2)).await], [Code::Ok, Code::Refused]);
    });
}
