//! A program can use the whole client without naming any crate but `flotilla_client` and tokio.

use std::time::Duration;

use flotilla_client::{
    AdminCode, Batch, Bytes, Client, ClientError, ClientOptions, Code, Environment, ErrorKind, Expected,
    GroupId, Move, NewGroup, Registry, ScanOptions, ScanRange, ShardConfig, ShardId,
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
        reply.batch.push(ok(command));
        Behavior::Reply(reply)
    });
    client.batch(Batch::new().put("k", "v")).await?;

    let admin = client.admin();
    let grant = admin.lock("l", "me", Duration::from_secs(1), Duration::ZERO).await?;
    admin.unlock("l", grant.token).await?;
    admin.join(vec![NewGroup { gid: 2, nodes: vec![1] }]).await?;
    admin.move_shard(ShardId(0), GroupId(2)).await?;
    let (config, registry): (&ShardConfig, Registry) = (&client.config(), admin.registry().await?);
    admin.move_many(config.num, vec![Move { shard: 0, gid: registry.groups[0].gid }]).await?;

    node.on_command(|_, _| Behavior::Reply(refuse(Code::ReadOnly, 1)));
    let error = client.put("k", "v").await.unwrap_err();
    assert!(matches!(error, ClientError::Refused { code: Code::ReadOnly, .. }), "{error}");
    assert_ne!(error.kind(), ErrorKind::Admin(AdminCode::Refused));

    let options = ClientOptions::new([node.address.as_str()]).cluster(client.cluster());
    Client::connect_with(options, &Environment::real()).await.map(drop)
}
