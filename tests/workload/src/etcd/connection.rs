//! One client's gRPC calls to a keyspace. Like an etcd client, it changes to another node after a failure.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::net::GrpcService;
use flotilla_etcd_messages::rpc::request_op::Request;
use flotilla_etcd_messages::rpc::response_op::Response;
use flotilla_etcd_messages::rpc::{RequestOp, ResponseOp, TxnRequest, TxnResponse};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use hyper::http::uri::PathAndQuery;
use prost::Message;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

/// The longest wait for a reply, so that an unresponsive node does not take all of a client's time.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A client of one keyspace.
pub struct EtcdConnection {
    nodes: Vec<GrpcService>,
    /// The index of the node in use, modulo their number.
    current: usize,
    keyspace: Arc<str>,
}

impl EtcdConnection {
    /// Returns a client of `keyspace`, which starts with the first of `nodes`.
    pub fn new(nodes: Vec<GrpcService>, keyspace: &str) -> Self {
        Self { nodes, current: 0, keyspace: keyspace.into() }
    }

    /// Sends the next call to the node that is `steps` further on.
    pub fn change_node(&mut self, steps: usize) {
        self.current += steps;
    }

    /// Calls the unary method at `path`, such as `/etcdserverpb.KV/Put`.
    ///
    /// # Errors
    /// Returns the call's status, or `DeadlineExceeded` after three seconds.
    pub async fn call<Q, R>(&mut self, path: &'static str, message: Q) -> Result<R, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.grpc();
        let mut request = self.request(message);
        request.set_timeout(CALL_TIMEOUT);
        let call = async move {
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::default()).await
        };
        self.complete(Box::pin(call)).await
    }

    /// Opens a stream of the method at `path`, and sends `first` on it.
    ///
    /// # Errors
    /// As for [`EtcdConnection::call`].
    pub async fn open<Q, R>(
        &mut self,
        path: &'static str,
        first: Vec<Q>,
    ) -> Result<(UnboundedSender<Q>, Streaming<R>), Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let (sender, messages) = unbounded();
        first.into_iter().for_each(|message| drop(sender.unbounded_send(message)));
        let mut grpc = self.grpc();
        let request = self.request(messages);
        let call = async move {
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            grpc.streaming(request, PathAndQuery::from_static(path), ProstCodec::default()).await
        };
        Ok((sender, self.complete(Box::pin(call)).await?))
    }

    /// Runs `txn`. A single operation without comparisons goes to its own method.
    ///
    /// # Errors
    /// As for [`EtcdConnection::call`].
    pub async fn txn(&mut self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let single = match (&txn.compare[..], &txn.success[..]) {
            ([], [RequestOp { request }]) => request.clone(),
            _ => None,
        };
        let response = match single {
            Some(Request::RequestRange(range)) => {
                Response::ResponseRange(self.call("/etcdserverpb.KV/Range", range).await?)
            }
            Some(Request::RequestPut(put)) => {
                Response::ResponsePut(self.call("/etcdserverpb.KV/Put", put).await?)
            }
            Some(Request::RequestDeleteRange(delete)) => {
                Response::ResponseDeleteRange(self.call("/etcdserverpb.KV/DeleteRange", delete).await?)
            }
            Some(Request::RequestTxn(_)) | None => return self.call("/etcdserverpb.KV/Txn", txn).await,
        };
        let header = match &response {
            Response::ResponseRange(range) => range.header,
            Response::ResponsePut(put) => put.header,
            Response::ResponseDeleteRange(delete) => delete.header,
            Response::ResponseTxn(txn) => txn.header,
        };
        Ok(TxnResponse { header, succeeded: true, responses: vec![ResponseOp { response: Some(response) }] })
    }

    fn grpc(&self) -> Grpc<GrpcService> {
        Grpc::new(self.nodes[self.current % self.nodes.len()].clone())
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("flotilla-keyspace", self.keyspace.parse().expect("an ASCII name"));
        request
    }

    async fn complete<R>(
        &mut self,
        call: impl Future<Output = Result<tonic::Response<R>, Status>>,
    ) -> Result<R, Status> {
        let result = timeout(CALL_TIMEOUT, call).await;
        let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
        result.map(tonic::Response::into_inner).inspect_err(|_| self.change_node(1))
    }
}
