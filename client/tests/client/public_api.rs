//! A program can use the whole client without naming any crate but `flotilla_client` and tokio.

use std::time::Duration;

use flotilla_client::{
    AdminCode, Bytes, Client, ClientError, ClientOptions, Code, Environment, ErrorKind, Expected, GroupId,
    Move, NewGroup, OpResult, Ops, Registry, ScanOptions, ScanRange, ShardConfig, ShardId, Transaction, Txn,
    TxnResult, Watch, WatchCursor, WatchEvent, WatchEventKind, WatchItem, WatchOptions,
};

use crate::fake::{Behavior, FakeCluster, ok, refuse};

#[tokio::test]
async fn api_is_usable_without_other_crates() -> Result<(), ClientError> {
    let (cluster, node) = FakeCluster::single().await;
    cluster.rows.lock().insert("k".into(), "v".into());
    let client = Client::connect([node.address.as_str()]).await?;

    client.put("k", "v").await?;
    assert!(client.get("k").await?.is_some());
    client.compare_and_set("k", Expected::Absent, Some(Bytes::from("w"))).await?;
    let page = client.scan(ScanRange::All, ScanOptions::default()).next_page().await?;
    assert_eq!(page.map(|page| page.len()), Some(1));
    node.on_command(|_, command| {
        let mut reply = ok(command);
        reply.results.push(ok(command));
        Behavior::Reply(reply)
    });
    let txn = Txn::new().when("k", Expected::Exists).when_absent_since("l", 7).then(Ops::new().put("k", "v"));
    let TxnResult { results, written, .. } = client.txn(txn).await?;
    assert_eq!(results, [OpResult::Written(written)]);
    client.get_many(["k"]).await?;
    let body = |tx: Transaction| async move {
        tx.put("l", tx.get("k").await?.unwrap_or_default());
        Ok::<_, ClientError>(())
    };
    client.transact(body).await?;

    let cursor = client.watch(ScanRange::All, WatchOptions::default()).await?.cursor();
    let from = cursor.map(|cursor| WatchCursor::from_bytes(&cursor.to_bytes())).transpose()?;
    let mut watch: Watch =
        client.list_and_watch(ScanRange::All, WatchOptions { from, ..Default::default() }).await?;
    cluster.put("k", "w");
    assert!(matches!(watch.next().await?, WatchItem::Event(WatchEvent { kind: WatchEventKind::Put, .. })));

    let admin = client.admin();
    let grant = admin.lock_migrations("me", Duration::from_secs(1), Duration::ZERO).await?;
    admin.unlock_migrations(grant.token).await?;
    admin.join(vec![NewGroup { gid: 2, nodes: vec![1] }]).await?;
    admin.move_shard(ShardId(0), GroupId(2)).await?;
    let config: &ShardConfig = &client.config();
    let registry: Registry = admin.registry().await?;
    admin.release_shard(ShardId(0)).await?;
    admin.move_many(config.num, vec![Move { shard: 0, gid: registry.groups[0].gid, release: false }]).await?;

    node.on_command(|_, _| Behavior::Reply(refuse(Code::ReadOnly, 1)));
    let error = client.put("k", "v").await.unwrap_err();
    assert!(matches!(error, ClientError::Refused { code: Code::ReadOnly, .. }), "{error}");
    assert_ne!(error.kind(), ErrorKind::Admin(AdminCode::Refused));

    let options = ClientOptions::new([node.address.as_str()]).cluster(client.cluster());
    Client::connect_with(options, &Environment::real()).await.map(drop)
}
