//! The port without a cluster behind it: formats, limits, admission and the end of open calls.

use std::collections::BTreeSet;

use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_env::tls::{Certificate, Subject};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::{
    AuthStatusResponse, AuthenticateRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeResponse,
};
use flotilla_gateway::{Gateway, GatewayOptions};
use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_proto::ctrl_v1::access::{Grant, Role, TokenRecord, User, UserState, format_token, hash_token};
use flotilla_server::Port;
use flotilla_server::auth::{Enforcement, Permission};
use flotilla_server::quota::NodeQuota;
use flotilla_types::{ClusterId, NodeId};
use futures::{StreamExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tower::ServiceExt;

use super::methods::METHODS;
use super::*;

const PUT: &str = "/etcdserverpb.KV/Put";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

struct TestPort {
    routes: Routes,
    access: Access,
    quota: Arc<NodeQuota>,
    stop: CancellationToken,
}

impl TestPort {
    fn new(enforcement: Enforcement) -> Self {
        let options =
            GatewayOptions { cluster: ClusterId(1), node: NodeId(1), topology: stream::pending().boxed() };
        let access = Access::new(enforcement);
        let stop = CancellationToken::new();
        let port = EtcdPort {
            server: EtcdServer::new(&Gateway::new(options, &Environment::real()), false),
            access: access.clone(),
            not_serving_reason: Box::new(|| Some("it has no cluster".to_owned())),
            stop: stop.clone(),
        };
        Self { routes: port.into_routes(), access, quota: Arc::default(), stop }
    }

    /// Gives each user a role with one grant, and its name as its token.
    fn set_users(&self, users: &[(&str, Grant)]) {
        let mut rules = AccessRules::default();
        for (name, grant) in users {
            let tokens = vec![TokenRecord { hash: hash_token(name).to_vec(), created_ms: 0 }];
            let name = (*name).to_owned();
            rules.roles.push(Role { name: name.clone(), grants: vec![grant.clone()] });
            rules.users.push(User {
                name: name.clone(),
                state: UserState::Enabled.into(),
                roles: vec![name],
                tokens,
            });
        }
        self.access.set_rules(&rules);
    }

    fn request(&self, path: &str, headers: &[(&str, &str)], body: Body) -> Request {
        let mut builder = http::Request::post(path).extension(self.quota.connect());
        if !path.starts_with("/v3/") && path.contains('.') {
            builder = builder.version(Version::HTTP_2).header("content-type", "application/grpc");
        }
        headers.iter().fold(builder, |it, (name, value)| it.header(*name, *value)).body(body).unwrap()
    }

    async fn send(&self, path: &str, headers: &[(&str, &str)], body: Body) -> Response {
        self.routes.serve(self.request(path, headers, body)).await.unwrap()
    }

    async fn json(&self, path: &str, headers: &[(&str, &str)], text: &str) -> (u16, Value) {
        let response = self.send(path, headers, Body::new(text.to_owned())).await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&body).unwrap())
    }

    /// Returns the keyspace that a request with `headers` reaches and whether it may write, or its error.
    fn admit(&self, headers: &[(&str, &str)], user: Option<&str>) -> Result<(String, bool), (Code, String)> {
        let (mut head, _) = self.request(PUT, headers, Body::empty()).into_parts();
        if let Some(name) = user {
            let subject = Subject::User(name.to_owned());
            head.extensions.insert(Certificate {
                subject,
                serial: "1".into(),
                issued_ms: 1,
                not_after_ms: u64::MAX,
            });
        }
        let admitted =
            Admitted::new(&self.access, &head, None).map_err(|it| (it.code(), it.message().to_owned()))?;
        Ok((admitted.tenant.name.to_string(), admitted.tenant.may_write))
    }
}

fn framed(message: &impl Message) -> Vec<u8> {
    [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat()
}

/// Returns a body that has `bytes` in frames of `frame_bytes`.
fn in_frames(bytes: &[u8], frame_bytes: usize) -> Body {
    let frames = bytes.chunks(frame_bytes).map(|it| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(it))));
    Body::new(StreamBody::new(stream::iter(frames.collect::<Vec<_>>())))
}

/// Returns a body that starts with `bytes` and never ends.
fn unfinished(bytes: &'static [u8]) -> Body {
    let start = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from_static(bytes)))]);
    Body::new(StreamBody::new(start.chain(stream::pending())))
}

async fn grpc_status(response: Response) -> Status {
    let (head, body) = response.into_parts();
    let body = body.collect().await.unwrap();
    Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap()
}

fn json_format(path: &str) -> Format {
    Format::json(methods::for_json(path).unwrap(), None).unwrap()
}

fn writer(keyspace: &str) -> Grant {
    Grant::on_keyspace(Permission::WriteKeyspace, keyspace)
}

#[test]
fn table_has_every_method_of_the_protocol_with_a_handler_of_its_kind() {
    let services =
        json::POOL.services().filter(|service| service.full_name() != "flotilla.etcd.v1.KeyspaceService");
    let mut declared = 0;
    for service in services {
        for descriptor in service.methods() {
            let method =
                methods::for_grpc(&format!("/{}/{}", service.full_name(), descriptor.name())).unwrap();
            assert_eq!(matches!(method.handler, Handler::Stream(_)), descriptor.is_server_streaming());
            for prefix in ["/v3/", "/v3beta/"] {
                assert_eq!(
                    methods::for_json(&format!("{prefix}{}", method.json_paths[0])).unwrap().path,
                    method.path
                );
            }
            declared += 1;
        }
    }
    let paths: BTreeSet<_> = METHODS.iter().map(|method| method.path).collect();
    assert_eq!(
        (paths.len(), METHODS.len()),
        (declared + 1, declared + 1),
        "only the health check is not etcd's"
    );
}

#[test]
fn json_has_original_names_base64_and_numbers_as_strings() {
    let convert = |name: &str, text: &str| {
        let name = format!("etcdserverpb.{name}");
        let protobuf = json::decode(&name, text.as_bytes()).map_err(|status| status.code())?;
        Ok(String::from_utf8(json::encode(&name, protobuf).unwrap()).unwrap())
    };
    for (name, request, canonical) in [
        ("RangeRequest", "", "{}"),
        (
            "RangeRequest",
            r#"{"key":"YQ","rangeEnd":"-_8=","limit":5}"#,
            r#"{"key":"YQ==","range_end":"+/8=","limit":"5"}"#,
        ),
        ("PutRequest", r#"{"lease":null,"unknown":[1],"prev_kv":false}"#, "{}"),
        (
            "LeaseGrantRequest",
            r#"{"TTL":5,"ID":9223372036854775807}"#,
            r#"{"TTL":"5","ID":"9223372036854775807"}"#,
        ),
        ("Compare", r#"{"target":1,"createRevision":0}"#, r#"{"target":"CREATE","create_revision":"0"}"#),
    ] {
        assert_eq!(convert(name, request), Ok(canonical.to_owned()), "{request}");
    }
    let deep = format!("{}{{}}{}", r#"{"success":[{"request_txn":"#.repeat(1000), "}]}".repeat(1000));
    for request in [r#"{"compare":[{"key":"a b"}]}"#, "{} {}", "{", "7", &deep] {
        assert_eq!(convert("TxnRequest", request), Err(Code::InvalidArgument));
    }
}

#[tokio::test]
async fn streamed_requests_are_found_wherever_the_frames_end() {
    let messages = [7, 0, 1 << 40].map(|id| LeaseKeepAliveRequest { id });
    let grpc = messages.iter().flat_map(framed).collect();
    let text = b" {\"ID\":7}{}\n{\"ID\":\"1099511627776\",\"x\":\"}\"}\n".to_vec();
    for (format, bytes) in [(Format::Grpc, grpc), (json_format("/v3/lease/keepalive"), text)] {
        let read = |body| Requests::new(body, format.clone(), ClientQuota::standalone(), 100).into_stream();
        for frame_bytes in 1..=bytes.len() {
            let found: Vec<_> = read(in_frames(&bytes, frame_bytes)).try_collect().await.unwrap();
            assert_eq!(found, messages.map(|message| message.encode_to_vec()));
        }
        let cut: Result<Vec<_>, _> = read(in_frames(&bytes[..bytes.len() - 2], 9)).try_collect().await;
        assert_eq!(cut.unwrap_err().code(), Code::InvalidArgument);
    }
}

#[tokio::test]
async fn json_stream_has_one_line_in_each_chunk_and_ends_with_its_error() {
    let replies = [1, 2].map(|id| Ok(reply(LeaseKeepAliveResponse { header: None, id, ttl: 0 })));
    let replies = stream::iter(replies).chain(stream::iter([Err(Status::not_found("gone"))])).boxed();
    let response = json_format("/v3/lease/keepalive").stream(replies, std::future::pending().boxed());
    let chunks: Vec<_> = response.into_body().into_data_stream().try_collect().await.unwrap();
    assert_eq!(chunks[..2], ["{\"result\":{\"ID\":\"1\"}}\n", "{\"result\":{\"ID\":\"2\"}}\n"]);
    let error =
        json!({ "grpc_code": 5, "code": 5, "http_code": 404, "http_status": "Not Found", "message": "gone" });
    assert_eq!(
        (serde_json::from_slice::<Value>(&chunks[2]).unwrap(), chunks.len()),
        (json!({ "error": error }), 3)
    );
}

#[tokio::test(start_paused = true)]
async fn large_reply_arrives_whole_or_fails_if_its_client_stops_reading() {
    let kv = KeyValue { value: vec![7; 3 << 20].into(), ..KeyValue::default() };
    let message = RangeResponse { kvs: vec![kv], ..RangeResponse::default() };
    let body = async || Format::Grpc.unary(reply(message.clone())).await.unwrap().into_body();
    let whole = body().await.collect().await.unwrap();
    assert_eq!(whole.trailers().unwrap()["grpc-status"], "0");
    assert!(whole.to_bytes() == framed(&message));

    let unread = body().await;
    sleep(Duration::from_secs(11)).await;
    assert_eq!(unread.collect().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn what_is_left_out_names_the_command_that_replaces_it() {
    let port = TestPort::new(Enforcement::Off);
    for (path, json_path, command) in [
        ("Auth/UserAdd", "auth/user/add", "`flotilla user`"),
        ("Cluster/MemberRemove", "cluster/member/remove", "`flotilla ctl remove-node`"),
        ("Maintenance/Snapshot", "maintenance/snapshot", "`flotilla backup`"),
        ("Maintenance/HashKV", "maintenance/hashkv", "`flotilla check`"),
        ("Maintenance/MoveLeader", "maintenance/transfer-leadership", "`flotilla ctl transfer-leader`"),
        ("Maintenance/Downgrade", "maintenance/downgrade", "`flotilla ctl finalize`"),
    ] {
        let status = grpc_status(port.send(&format!("/etcdserverpb.{path}"), &[], Body::empty()).await).await;
        assert!(status.code() == Code::Unimplemented && status.message().contains(command), "{status}");
        let body = json!({ "error": status.message(), "code": 12, "message": status.message() });
        assert_eq!(port.json(&format!("/v3/{json_path}"), &[], "{}").await, (501, body));
    }
    let unknown = port.send("/etcdserverpb.KV/RangeStream", &[], Body::empty()).await;
    assert_eq!(grpc_status(unknown).await.code(), Code::Unimplemented);
    assert_eq!(port.json("/v3/kv/nothing", &[], "{}").await.0, 404);
}

#[tokio::test]
async fn oversized_request_is_refused_before_it_has_arrived() {
    let port = TestPort::new(Enforcement::Off);
    let status = grpc_status(port.send(PUT, &[], unfinished(&[0, 0, 0x20, 0, 1])).await).await;
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert_eq!(status.message(), "grpc: received message larger than max (2097153 vs. 2097152)");
    let (status, body) = port.json("/v3/kv/put", &[], &" ".repeat(5 << 20)).await;
    assert_eq!((status, &body["error"]), (400, &json!("etcdserver: request is too large")));
}

#[tokio::test(start_paused = true)]
async fn json_over_http2_is_refused_only_after_its_body_has_ended() {
    let port = TestPort::new(Enforcement::On);
    let (send, body) = futures::channel::mpsc::unbounded::<Result<Frame<Bytes>, Status>>();
    let mut request = port.request("/v3/kv/put", &[], Body::new(StreamBody::new(body)));
    *request.version_mut() = Version::HTTP_2;
    let mut call = port.routes.serve(request);
    assert!((&mut call).now_or_never().is_none());
    drop(send);
    assert_eq!(call.now_or_never().unwrap().unwrap().status(), 400);
}

#[tokio::test]
async fn web_page_is_refused_and_a_form_post_from_curl_is_not() {
    let port = TestPort::new(Enforcement::Off);
    let form = ("content-type", "application/x-www-form-urlencoded");
    assert_eq!(port.json("/v3/auth/status", &[form], "{}").await.0, 200);
    for origin in ["null", "http://127.0.0.1:7501", "https://example.org"] {
        for content_type in [form, ("content-type", "application/grpc")] {
            assert_eq!(port.json("/v3/auth/status", &[content_type, ("origin", origin)], "{}").await.0, 403);
        }
    }
    // A browser sends no `Origin` with a GET, and an empty request is valid.
    let mut get = port.request("/v3/auth/status", &[], Body::empty());
    *get.method_mut() = http::Method::GET;
    assert_eq!(port.routes.serve(get).await.unwrap().status(), 501);
}

#[tokio::test]
async fn probes_need_no_credentials_and_a_secure_node_keeps_its_reason() {
    for (enforcement, reason) in
        [(Enforcement::Off, "it has no cluster"), (Enforcement::On, "see flotilla status")]
    {
        let port = TestPort::new(enforcement);
        assert_eq!(
            port.json("/health", &[], "").await,
            (503, json!({ "health": "false", "reason": reason }))
        );
        assert_eq!(port.json("/version", &[], "").await.1["etcdcluster"], "3.5.0");
        assert_eq!(port.send("/readyz", &[], Body::empty()).await.status(), 503);
        assert_eq!(port.send("/livez", &[], Body::empty()).await.status(), 200);
    }
}

#[tokio::test]
async fn user_reaches_only_its_keyspace_and_an_admin_any() {
    let port = TestPort::new(Enforcement::On);
    assert_eq!(
        port.admit(&[("token", "shop")], None).unwrap_err().0,
        Code::Unavailable,
        "it has no rules yet"
    );
    port.set_users(&[
        ("admin", Grant::new(Permission::Admin, "")),
        ("keys", Grant::new(Permission::Read, "")),
        ("reader", Grant::on_keyspace(Permission::ReadKeyspace, "a")),
        ("shop", writer("a")),
    ]);
    let reaches = |name: &str, may_write| Ok((name.to_owned(), may_write));
    for header in [("token", "shop"), ("authorization", "shop"), ("authorization", "Bearer shop")] {
        assert_eq!(port.admit(&[header], Some("admin")), reaches("a", true));
    }
    assert_eq!(port.admit(&[("authorization", "Basic eDp5")], Some("reader")), reaches("a", false));
    assert_eq!(port.admit(&[], Some("admin")), reaches("default", true));
    let select = |name| [("flotilla-keyspace", name)];
    assert_eq!(port.admit(&select("b"), Some("root")), reaches("b", true));
    assert_eq!(port.admit(&select("a"), Some("shop")), reaches("a", true));
    assert_eq!(port.admit(&select("a b"), Some("root")).unwrap_err().0, Code::InvalidArgument);
    for (headers, user) in
        [(&select("b")[..], "shop"), (&select("a"), "keys"), (&[], "keys"), (&[], "nobody")]
    {
        assert_eq!(port.admit(headers, Some(user)).unwrap_err().0, Code::PermissionDenied, "{user}");
    }
    assert_eq!(port.admit(&[], None), Err((Code::InvalidArgument, "etcdserver: user name is empty".into())));
    let invalid = Err((Code::Unauthenticated, "etcdserver: invalid auth token".into()));
    assert_eq!(port.admit(&[("token", "keyspace:a")], Some("root")), invalid);

    let log_in = async |name| {
        port.json("/v3/auth/authenticate", &[], &json!({ "name": name, "password": "shop" }).to_string())
            .await
            .1
    };
    assert_eq!(log_in("shop").await["token"], "shop");
    assert_eq!(
        log_in("admin").await["error"],
        "etcdserver: authentication failed, invalid user ID or password"
    );
}

#[tokio::test]
async fn open_node_selects_by_its_own_tokens_and_refuses_others() {
    let port = TestPort::new(Enforcement::Off);
    assert_eq!(port.admit(&[], None), Ok(("default".to_owned(), true)));
    assert_eq!(port.admit(&[("token", "keyspace:a")], None), Ok(("a".to_owned(), true)));
    assert_eq!(port.admit(&[("token", "abc.12")], None).unwrap_err().1, "etcdserver: invalid auth token");
    let log_in = async |password: String| {
        let request = framed(&AuthenticateRequest { name: "root".to_owned(), password });
        grpc_status(port.send("/etcdserverpb.Auth/Authenticate", &[], in_frames(&request, 99)).await).await
    };
    assert_eq!(log_in("x".to_owned()).await.message(), "etcdserver: authentication is not enabled");
    assert!(log_in(format_token([1; 32])).await.message().contains("checks no token"));
}

#[tokio::test(start_paused = true)]
async fn open_calls_end_at_a_fence_a_shutdown_and_a_change_of_their_grant() {
    type Event = fn(&TestPort);
    let events: [(Event, Code); 5] = [
        (|port| port.quota.fence.set(true), Code::Unavailable),
        (|port| port.stop.cancel(), Code::Unavailable),
        (
            |port| port.set_users(&[("shop", Grant::on_keyspace(Permission::ReadKeyspace, "a"))]),
            Code::Unavailable,
        ),
        (|port| port.set_users(&[("shop", writer("b"))]), Code::PermissionDenied),
        (|port| port.set_users(&[]), Code::PermissionDenied),
    ];
    for (event, code) in events {
        for path in [KEEP_ALIVE, "/v3lockpb.Lock/Lock"] {
            let port = TestPort::new(Enforcement::On);
            port.set_users(&[("shop", writer("a"))]);
            let mut call =
                Box::pin(port.send(path, &[("token", "shop")], unfinished(&[0])).then(grpc_status));
            assert!(timeout(Duration::from_secs(1), &mut call).await.is_err());
            port.set_users(&[("other", writer("b")), ("shop", writer("a"))]);
            assert!(
                timeout(Duration::from_secs(1), &mut call).await.is_err(),
                "another user's change ends no call"
            );
            event(&port);
            assert_eq!(timeout(Duration::from_secs(1), call).await.unwrap().code(), code, "{path}");
        }
    }
}

#[tokio::test]
async fn request_whose_body_arrives_after_a_revocation_is_refused() {
    let port = TestPort::new(Enforcement::On);
    port.set_users(&[("shop", writer("a"))]);
    let (send, body) = futures::channel::mpsc::unbounded::<Result<Frame<Bytes>, Status>>();
    let mut call = Box::pin(port.send(PUT, &[("token", "shop")], Body::new(StreamBody::new(body))));
    assert!((&mut call).now_or_never().is_none());
    port.set_users(&[("shop", Grant::on_keyspace(Permission::ReadKeyspace, "a"))]);
    send.unbounded_send(Ok(Frame::data(Bytes::from_static(&[0; PREFIX_BYTES])))).unwrap();
    assert_eq!(grpc_status(call.await).await.message(), "etcdserver: permission denied");
}

#[tokio::test]
async fn one_socket_serves_grpc_and_http1_until_it_is_stopped() {
    let TestPort { routes, quota, stop, .. } = TestPort::new(Enforcement::On);
    let env = Environment::real();
    let listener = grpc_server::bind(&env, ([127, 0, 0, 1], 0).into(), Port::Etcd, quota).await.unwrap();
    let address = listener.address();
    let server = tokio::spawn(listener.serve(routes, stop.clone()));

    let service = env.network.connect(&address.to_string(), ConnectionClass::Client).unwrap();
    let request =
        http::Request::post("/etcdserverpb.Auth/AuthStatus").header("content-type", "application/grpc");
    let request = request.version(Version::HTTP_2).body(in_frames(&[0; PREFIX_BYTES], 9)).unwrap();
    let body = service.oneshot(request).await.unwrap().into_body().collect().await.unwrap().to_bytes();
    assert!(AuthStatusResponse::decode(&body[PREFIX_BYTES..]).unwrap().enabled);

    let _silent = TcpStream::connect(address).await.unwrap();
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(b"POST /v3/auth/status HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    while !String::from_utf8_lossy(&response).contains("\"enabled\":true") {
        response.push(client.read_u8().await.unwrap());
    }
    stop.cancel();
    timeout(Duration::from_secs(15), server).await.expect("idle connections are closed").unwrap().unwrap();
}
