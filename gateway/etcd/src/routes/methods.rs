//! The methods of the etcd API: those that are served, and what replaces the others.

use bytes::Bytes;
use flotilla_server::metrics::Operation;
use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tonic::{Code, Status};

use super::requests::decode;
use super::responses::{Reply, reply};
use crate::error::refused;
use crate::server::EtcdServer;
use crate::tenant::Tenant;

pub(super) type Messages<T> = BoxStream<'static, Result<T, Status>>;
type UnaryFn = for<'a> fn(&'a EtcdServer, &'a Tenant, Bytes) -> BoxFuture<'a, Result<Reply, Status>>;

/// What serves a method. It takes requests in their protobuf encoding.
pub(super) enum Handler {
    /// One request and one response. The operation is its label in the metrics.
    Unary(UnaryFn, Option<Operation>),
    /// The same, but it may wait for ever, so it is ended like a stream.
    Waiting(UnaryFn),
    Stream(fn(&EtcdServer, Tenant, Messages<Bytes>) -> Messages<Reply>),
    /// These three need no credentials.
    Authenticate,
    AuthStatus,
    Health,
}

pub(super) struct Method {
    /// The gRPC path.
    pub path: &'static str,
    /// The HTTP paths, after `/v3/`.
    pub json_paths: &'static [&'static str],
    pub handler: Handler,
}

/// Returns the [`UnaryFn`] that calls this method of [`EtcdServer`].
macro_rules! call {
    ($name:ident) => {
        |server, tenant, request| {
            Box::pin(async move { server.$name(tenant, decode(request)?).await.map(reply) })
        }
    };
}

/// Returns the handler that calls this method of [`EtcdServer`] with a stream of requests.
macro_rules! stream {
    ($name:ident) => {
        Handler::Stream(|server, tenant, requests| {
            let requests = requests.and_then(|request| ready(decode(request))).boxed();
            server.$name(tenant, requests).map_ok(reply).boxed()
        })
    };
}

fn observe(server: &EtcdServer, tenant: Tenant, requests: Messages<Bytes>) -> Messages<Reply> {
    let server = server.clone();
    let start = move |request: Result<Bytes, Status>| {
        Ok::<_, Status>(server.observe(tenant.clone(), decode(request?)?).map_ok(reply))
    };
    requests.take(1).map(start).try_flatten().boxed()
}

const fn method(path: &'static str, json_paths: &'static [&'static str], handler: Handler) -> Method {
    Method { path, json_paths, handler }
}

pub(super) const RANGE_PATH: &str = "/etcdserverpb.KV/Range";

#[rustfmt::skip]
pub(super) static METHODS: &[Method] = {
    use Handler::{Stream, Unary, Waiting};
    use Operation::{Delete, Expire, Get, Put, Txn};
    &[
        method(RANGE_PATH, &["kv/range"], Unary(call!(range), Some(Get))),
        method("/etcdserverpb.KV/Put", &["kv/put"], Unary(call!(put), Some(Put))),
        method("/etcdserverpb.KV/Txn", &["kv/txn"], Unary(call!(txn), Some(Txn))),
        method("/etcdserverpb.KV/DeleteRange", &["kv/deleterange"], Unary(call!(delete_range), Some(Delete))),
        method("/etcdserverpb.KV/Compact", &["kv/compaction"], Unary(call!(compact), None)),
        method("/etcdserverpb.Watch/Watch", &["watch"], stream!(watch)),
        method("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"], Unary(call!(lease_grant), Some(Expire))),
        method("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], stream!(lease_keep_alive)),
        method("/etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"],
            Unary(call!(lease_revoke), Some(Expire))),
        method("/etcdserverpb.Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"],
            Unary(call!(lease_time_to_live), Some(Expire))),
        method("/etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"],
            Unary(call!(lease_leases), None)),
        method("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"], Unary(call!(member_list), None)),
        method("/etcdserverpb.Maintenance/Status", &["maintenance/status"], Unary(call!(status), None)),
        method("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], Unary(call!(alarm), None)),
        method("/etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"],
            Unary(call!(defragment), None)),
        method("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"], Handler::Authenticate),
        method("/etcdserverpb.Auth/AuthStatus", &["auth/status"], Handler::AuthStatus),
        method("/v3lockpb.Lock/Lock", &["lock/lock"], Waiting(call!(lock))),
        method("/v3lockpb.Lock/Unlock", &["lock/unlock"], Unary(call!(unlock), Some(Delete))),
        method("/v3electionpb.Election/Campaign", &["election/campaign"], Waiting(call!(campaign))),
        method("/v3electionpb.Election/Proclaim", &["election/proclaim"], Unary(call!(proclaim), Some(Txn))),
        method("/v3electionpb.Election/Leader", &["election/leader"], Unary(call!(leader), Some(Get))),
        method("/v3electionpb.Election/Observe", &["election/observe"], Stream(observe)),
        method("/v3electionpb.Election/Resign", &["election/resign"], Unary(call!(resign), Some(Delete))),
        method("/grpc.health.v1.Health/Check", &[], Handler::Health),
    ]
};

/// The methods that are left out: how their gRPC and HTTP paths start, and what to use instead.
const LEFT_OUT: [(&str, &str, &str); 6] = [
    (
        "/etcdserverpb.Auth/",
        "auth/",
        "users and roles belong to the whole cluster: use `flotilla user` and `flotilla role`",
    ),
    (
        "/etcdserverpb.Cluster/",
        "cluster/",
        "the members are the cluster's nodes: add one with `flotilla node`, and remove one with \
         `flotilla ctl drain` and `flotilla ctl remove-node`",
    ),
    (
        "/etcdserverpb.Maintenance/Snapshot",
        "maintenance/snapshot",
        "use `flotilla backup` for the cluster, or `flotilla etcd copy` for one keyspace",
    ),
    ("/etcdserverpb.Maintenance/Hash", "maintenance/hash", "compare the replicas with `flotilla check`"),
    (
        "/etcdserverpb.Maintenance/MoveLeader",
        "maintenance/transfer-leadership",
        "use `flotilla ctl transfer-leader`",
    ),
    (
        "/etcdserverpb.Maintenance/Downgrade",
        "maintenance/downgrade",
        "nodes can return to their earlier release until `flotilla ctl finalize`",
    ),
];

fn left_out(advice: &str) -> Status {
    refused(Code::Unimplemented, format!("Flotilla does not serve this part of the etcd API; {advice}"))
}

/// Returns the method with the gRPC path `path`.
pub(super) fn for_grpc(path: &str) -> Result<&'static Method, Status> {
    METHODS.iter().find(|method| method.path == path).ok_or_else(|| {
        match LEFT_OUT.iter().find(|(start, ..)| path.starts_with(start)) {
            Some((.., advice)) => left_out(advice),
            None => refused(Code::Unimplemented, "unknown method; this port serves the API of etcd 3.5"),
        }
    })
}

/// Returns the method with the HTTP path `path`.
pub(super) fn for_json(path: &str) -> Result<&'static Method, Status> {
    let rest = path.strip_prefix("/v3/").or(path.strip_prefix("/v3beta/")).unwrap_or_default();
    METHODS.iter().find(|method| method.json_paths.contains(&rest)).ok_or_else(|| {
        let unknown = "there is no such path: this port serves version 3 of the etcd API under /v3/, and \
                       Flotilla's dashboard, /metrics and /v1/ are on the node's HTTP port";
        match LEFT_OUT.iter().find(|(_, start, _)| rest.starts_with(start)) {
            Some((.., advice)) => left_out(advice),
            None => refused(Code::NotFound, unknown),
        }
    })
}
