//! What a user's connections hold, and their end.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::shares::ResourceKind;

use super::*;
use crate::quota::{ClientQuota, NodeQuota};

/// Opens 16 connections to a port for that many, and returns those on which a request of `user` is admitted.
async fn connect(node: &Arc<NodeQuota>, access: &Access, user: &'static str) -> Vec<ClientQuota> {
    let mut admitted = Vec::new();
    for _ in 0..16 {
        let quota = node.connect();
        quota.set_port(ResourceKind::GrpcConnections, 16);
        let sender = if access.is_enforced() { As::Token(user) } else { As::Anonymous };
        let mut request = sender.request("/flotilla.v1.Kv/Get");
        request.extensions_mut().insert(quota.clone());
        match call(access, Port::Client, request).await {
            Ok(_) => admitted.push(quota),
            Err(code) => assert_eq!((code, quota.is_authenticated()), (Code::ResourceExhausted, false)),
        }
    }
    admitted
}

#[tokio::test(start_paused = true)]
async fn user_has_a_share_of_the_connections_and_they_close_when_it_is_deleted() {
    let node = Arc::new(NodeQuota::default());
    let access = secure();
    tokio::spawn(node.clone().close_revoked(access.clone()));
    let roleless = connect(&node, &access, "roleless").await;
    let reader = connect(&node, &access, "reader").await;
    let admin = connect(&node, &access, "admin").await;
    let open = connect(&node, &Access::new(Enforcement::Off), "roleless").await;
    assert_eq!([&roleless, &reader, &admin, &open].map(Vec::len), [7, 4, 16, 16]);

    tokio::task::yield_now().await;
    access.set_rules(&rules(&[("reader", &[])]));
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(roleless.iter().chain(&admin).all(ClientQuota::is_evicted));
    assert!(!reader.iter().any(ClientQuota::is_evicted));
}

#[tokio::test(start_paused = true)]
async fn unread_replies_on_many_connections_leave_memory_for_another_user() {
    const VALUE_BYTES: usize = 1024 * 1024;
    let node = Arc::new(NodeQuota::default());
    let access = secure();
    let mut unread = Vec::new();
    for quota in connect(&node, &access, "both").await {
        while quota.has_memory(VALUE_BYTES) {
            unread.push(quota.acquire_memory(VALUE_BYTES));
        }
    }
    assert!(
        connect(&node, &access, "reader").await[0].has_memory(VALUE_BYTES),
        "{} are unread",
        unread.len()
    );
}
