//! Plain gRPC to one node, without the client library: for what a library would never send.

use std::time::Duration;

use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{
    AdminResponse, GetStatusRequest, GetStatusResponse, JoinRequest, LeaveRequest, MoveRequest, QueryRequest,
    QueryResponse, Response,
};
use flotilla_proto::ctrl_v1::{Join, Leave, Move};
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{Code, CommandRequest, CommandResponse, Reply};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use rand::Rng;
use tonic::Status;

use super::{Cluster, eventually};

/// How long a request may be sent round until somebody leads.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A request to change something, as it travels.
#[derive(Clone, Debug)]
pub enum AdminRequest {
    /// New groups.
    Join(Join),
    /// Groups go.
    Leave(Leave),
    /// A shard moves.
    Move(Move),
}

impl Cluster {
    /// The shard groups' service of one node.
    pub fn kv_client(&self, node: u64) -> ShardKvServiceClient<GrpcService> {
        // What a test sends on purpose may be larger than what a node takes.
        ShardKvServiceClient::new(self.service(node))
            .max_decoding_message_size(4 * MESSAGE_BYTES_MAX)
            .max_encoding_message_size(4 * MESSAGE_BYTES_MAX)
    }

    /// The controller's service of one node.
    pub fn ctrl_client(&self, node: u64) -> ShardCtrlerServiceClient<GrpcService> {
        ShardCtrlerServiceClient::new(self.service(node)).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn service(&self, node: u64) -> GrpcService {
        let address = &self.node(node).spec().listen;
        self.env()
            .network
            .connect(address, ConnectionClass::Client)
            .expect("an address of ours is well formed")
    }

    /// The controller's numbers, as one node has them.
    pub async fn ctrl_status(&self, node: u64) -> Result<GetStatusResponse, Status> {
        self.ctrl_client(node).get_status(GetStatusRequest {}).await.map(tonic::Response::into_inner)
    }

    /// What one controller replica has applied: a configuration (none: the latest) and the directory.
    pub async fn query_stale(&self, node: u64, num: Option<u64>) -> Result<QueryResponse, Status> {
        let request = QueryRequest { num, registry: true, stale: true };
        self.ctrl_client(node).query(request).await.map(tonic::Response::into_inner)
    }

    /// Sends a request to whoever leads the controller, with a fresh request id.
    pub async fn admin_request(&self, request: AdminRequest) -> Response {
        self.admin_request_with_id(rand::rng().random(), request).await
    }

    /// The same with a request id of one's own.
    pub async fn admin_request_with_id(&self, request_id: u64, request: AdminRequest) -> Response {
        eventually("the controller answers", WAIT_TIMEOUT, async || {
            let running = self.nodes().into_iter().filter(|node| self.node(*node).is_running());
            let mut last_error = "no node runs".to_owned();
            for node in running {
                match send_admin_request(self.ctrl_client(node), request_id, request.clone()).await {
                    Ok(AdminResponse { response: Some(response), .. }) => return Ok(response),
                    Ok(AdminResponse { leader, .. }) => last_error = format!("node {node} names {leader:?}"),
                    Err(status) => last_error = format!("node {node}: {status}"),
                }
            }
            Err(last_error)
        })
        .await
    }
}

impl Cluster {
    /// Sends one operation to whoever is right for it among these groups, again and again with the same id, until it is
    /// answered with an outcome or a refusal that asking again does not change.
    pub async fn command(&self, gids: &[u64], command: &CommandRequest) -> Reply {
        eventually("a group answers", WAIT_TIMEOUT, async || {
            let running = self.nodes().into_iter().filter(|node| self.node(*node).is_running());
            let mut last_error = "no node runs".to_owned();
            for (node, gid) in running.flat_map(|node| gids.iter().map(move |gid| (node, *gid))) {
                let request = CommandRequest { gid, timeout_ms: 2000, ..command.clone() };
                match self.kv_client(node).command(request).await.map(tonic::Response::into_inner) {
                    Ok(CommandResponse { reply: Some(reply) }) if !is_retryable(reply.code()) => {
                        return Ok(reply);
                    }
                    Ok(response) => last_error = format!("node {node}, group {gid}: {response:?}"),
                    Err(status) => last_error = format!("node {node}, group {gid}: {status}"),
                }
            }
            Err(last_error)
        })
        .await
    }
}

fn is_retryable(code: Code) -> bool {
    use Code::{NotReady, OutDated, Overloaded, Timeout, WrongGroup, WrongLeader};
    matches!(code, WrongGroup | WrongLeader | NotReady | OutDated | Timeout | Overloaded)
}

async fn send_admin_request(
    mut ctrl_client: ShardCtrlerServiceClient<GrpcService>,
    request_id: u64,
    request: AdminRequest,
) -> Result<AdminResponse, Status> {
    let response = match request {
        AdminRequest::Join(join) => ctrl_client.join(JoinRequest { request_id, join: Some(join) }).await,
        AdminRequest::Leave(leave) => {
            ctrl_client.leave(LeaveRequest { request_id, leave: Some(leave) }).await
        }
        AdminRequest::Move(move_shard) => {
            ctrl_client.r#move(MoveRequest { request_id, r#move: Some(move_shard) }).await
        }
    };
    response.map(tonic::Response::into_inner)
}
