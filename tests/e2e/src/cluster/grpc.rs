//! Raw gRPC calls to individual nodes, for requests that the client library would never send.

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

/// How long a request is retried across the nodes while looking for the leader.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A controller command in its protobuf form.
#[derive(Clone, Debug)]
pub enum AdminRequest {
    /// Adds groups.
    Join(Join),
    /// Removes groups.
    Leave(Leave),
    /// Moves a shard.
    Move(Move),
}

impl Cluster {
    /// Returns a `ShardKvService` client connected directly to `node`.
    pub fn kv_client(&self, node: u64) -> ShardKvServiceClient<GrpcService> {
        // Some tests deliberately send messages above the node's size limit.
        ShardKvServiceClient::new(self.service(node))
            .max_decoding_message_size(4 * MESSAGE_BYTES_MAX)
            .max_encoding_message_size(4 * MESSAGE_BYTES_MAX)
    }

    /// Returns a client of the gateway of `node`.
    pub fn gateway(&self, node: u64) -> flotilla_proto::v1::kv_client::KvClient<GrpcService> {
        flotilla_proto::v1::kv_client::KvClient::new(self.service(node))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a `ShardKvService` client connected to the peer port of `node`, for node-to-node calls.
    pub fn peer_kv_client(&self, node: u64) -> ShardKvServiceClient<GrpcService> {
        ShardKvServiceClient::new(self.peer_service(node)).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a connection to the peer port of `node`.
    pub fn peer_service(&self, node: u64) -> GrpcService {
        let service = self.env().network.connect(&self.peer_address(node), ConnectionClass::Client);
        service.expect("the node's peer address is valid")
    }

    /// Returns a `ShardCtrlerService` client connected directly to `node`.
    pub fn ctrl_client(&self, node: u64) -> ShardCtrlerServiceClient<GrpcService> {
        ShardCtrlerServiceClient::new(self.service(node)).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a connection to the client port of `node`, which bypasses any proxy.
    pub fn service(&self, node: u64) -> GrpcService {
        let address = &self.node(node).spec().listen;
        self.env().network.connect(address, ConnectionClass::Client).expect("the node's address is valid")
    }

    /// Returns the status of the controller replica on `node`.
    ///
    /// # Errors
    /// Returns the gRPC status if the call fails.
    pub async fn ctrl_status(&self, node: u64) -> Result<GetStatusResponse, Status> {
        self.ctrl_client(node).get_status(GetStatusRequest {}).await.map(tonic::Response::into_inner)
    }

    /// Returns config `num` (`None`: the latest) and the registry, as applied by the controller replica on
    /// `node`.
    ///
    /// # Errors
    /// Returns the gRPC status if the call fails.
    pub async fn query_stale(&self, node: u64, num: Option<u64>) -> Result<QueryResponse, Status> {
        let request = QueryRequest { num, registry: true, stale: true, known: None };
        self.ctrl_client(node).query(request).await.map(tonic::Response::into_inner)
    }

    /// Sends a request to the controller leader, with a random request id.
    pub async fn admin_request(&self, request: AdminRequest) -> Response {
        self.admin_request_with_id(rand::rng().random(), request).await
    }

    /// Sends a request with the given id to each running node in turn until the controller leader responds.
    pub async fn admin_request_with_id(&self, request_id: u64, request: AdminRequest) -> Response {
        eventually("the controller responds", WAIT_TIMEOUT, async || {
            let running = self.nodes().into_iter().filter(|node| self.node(*node).is_running());
            let mut last_error = "no node is running".to_owned();
            for node in running {
                match send_admin_request(self.ctrl_client(node), request_id, request.clone()).await {
                    Ok(AdminResponse { response: Some(response), .. }) => return Ok(response),
                    Ok(AdminResponse { leader, .. }) => {
                        last_error = format!("node {node} redirects to {leader:?}")
                    }
                    Err(status) => last_error = format!("node {node}: {status}"),
                }
            }
            Err(last_error)
        })
        .await
    }
}

impl Cluster {
    /// Sends `command` to every combination of a running node and a group in `gids`, always with the same
    /// write id, until one returns a reply that is not retryable.
    pub async fn command(&self, gids: &[u64], command: &CommandRequest) -> Reply {
        eventually("a group replies", WAIT_TIMEOUT, async || {
            let running = self.nodes().into_iter().filter(|node| self.node(*node).is_running());
            let mut last_error = "no node is running".to_owned();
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
