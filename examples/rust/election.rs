//! Leader election with fencing tokens. The leader is the client that has created a key with a TTL, and the
//! version of that write is its token. Each leader here stalls after a while, as in a long garbage
//! collection, and then tries to write although another has taken over.
//!
//! Start a cluster with `make up`, then run `cargo run -p flotilla-examples -- election` until Ctrl-C.

use std::error::Error;
use std::time::Duration;

use flotilla_client::{
    CasResult, Client, ClientError, Expected, Ops, ScanRange, Txn, WatchEventKind, WatchItem, WatchOptions,
};

// The hashtag puts both keys into one shard, so that their versions are comparable.
const LEADER: &str = "rust/{election}/leader";
const REPORT: &str = "rust/{election}/report";
/// A real leader would use several seconds, and `Client::lock`, which creates such a key and keeps it alive.
const TTL: Duration = Duration::from_millis(500);

/// Waits until `name` is the leader, and returns its fencing token. Every later leader has a greater one.
async fn campaign(client: &Client, name: &'static str) -> Result<u64, ClientError> {
    // The watch starts first, so that it cannot miss the end of a term.
    let mut watch = client.watch(ScanRange::Key(LEADER.into()), WatchOptions::default()).await?;
    loop {
        let created = client.compare_and_set_with_ttl(LEADER, Expected::Absent, name, TTL).await?;
        if let CasResult::Done(written) = created {
            return Ok(written.version);
        }
        while !matches!(watch.next().await?, WatchItem::Event(event) if event.kind != WatchEventKind::Put) {}
    }
}

/// Writes the report only if `token` is still the leader's. A resource outside Flotilla would instead reject
/// tokens that are lower than the greatest it has seen.
async fn write_report(client: &Client, name: &'static str, token: u64) -> Result<(), ClientError> {
    let txn = Txn::new().when(LEADER, Expected::Version(token)).then(Ops::new().put(REPORT, name));
    let result = client.txn(txn).await?;
    match result.succeeded {
        true => println!("token {token}: the write of {name} was accepted at {}", result.written.version),
        false => println!("token {token}: the write of {name} was rejected"),
    }
    Ok(())
}

async fn run_term(client: &Client, name: &'static str) -> Result<(), ClientError> {
    let token = campaign(client, name).await?;
    println!("token {token}: {name} is the leader");
    write_report(client, name, token).await?;
    tokio::time::sleep(2 * TTL).await;
    write_report(client, name, token).await
}

async fn run_candidate(client: &Client, name: &'static str) -> Result<(), ClientError> {
    loop {
        match run_term(client, name).await {
            Err(error) if error.is_retryable() || error.is_indeterminate() => eprintln!("{error}"),
            result => result?,
        }
    }
}

pub async fn run(client: Client) -> Result<(), Box<dyn Error>> {
    let [ada, bob, eve] = ["ada", "bob", "eve"].map(|name| run_candidate(&client, name));
    tokio::try_join!(ada, bob, eve)?;
    Ok(())
}
