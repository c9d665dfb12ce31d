//! A program can use the whole client without naming any crate but `flotilla_client` and tokio.

use std::time::Duration;

use flotilla_client::{
    AdminCode, Batch, Bytes, Client, ClientError, ClientOptions, Code, Directory, Environment, Expected,
    GroupId, Kind, Move, NewGroup, ScanOptions, ScanRange, ShardConfig, ShardId,
};

use crate::fake::{Act, World, ok, refuse};

#[tokio::test]
async fn the_client_crate_alone_is_enough() -> Result<(), ClientError> {
    let (world, node) = World::single().await;
    world.rows.lock().insert("k".into(), "v".into());
    let client = Client::connect([node.address.as_str()]).await?;

    client.put("k", "v").await?;
    assert!(client.get("k").await?.is_some());
    client.compare_and_set("k", Expected::Absent, Some(Bytes::from("w"))).await?;
    let page = client.scan(ScanRange::All, ScanOptions::default()).next_page().await?;
    assert_eq!(page.map(|page| page.len()), Some(1));
    node.on(|_, command| {
        let mut reply = ok(command);
        reply.batch.push(ok(command));
        Act::Reply(reply)
    });
    client.batch(Batch::new().put("k", "v")).await?;

    let admin = client.admin();
    let grant = admin.lock("l", "me", Duration::from_secs(1), Duration::ZERO).await?;
    admin.unlock("l", grant.token).await?;
    admin.join(vec![NewGroup { gid: 2, nodes: vec![1] }]).await?;
    admin.move_shard(ShardId(0), GroupId(2)).await?;
    let (config, directory): (&ShardConfig, Directory) = (&client.config(), admin.directory().await?);
    admin.move_many(config.num, vec![Move { shard: 0, gid: directory.groups[0].gid }]).await?;

    node.on(|_, _| Act::Reply(refuse(Code::ReadOnly, 1)));
    let error = client.put("k", "v").await.unwrap_err();
    assert!(matches!(error, ClientError::Refused { code: Code::ReadOnly, .. }), "{error}");
    assert_ne!(error.kind(), Kind::Admin(AdminCode::Refused));

    let options = ClientOptions::new([node.address.as_str()]).cluster(client.cluster());
    Client::connect_with(options, &Environment::real()).await.map(drop)
}
