//! Service discovery. Each instance keeps a key with a TTL alive, and a directory caches those keys with a
//! watch. An instance that dies disappears from the directory when its key expires.
//!
//! Start a cluster with `make up`, then run `cargo run -p flotilla-examples -- discovery` until Ctrl-C.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use flotilla_client::{
    Bytes, Client, ClientError, ScanRange, Watch, WatchEventKind, WatchItem, WatchOptions,
};

const PREFIX: &str = "rust/services/";
/// A real service would use several seconds, so that its key survives a failover.
const TTL: Duration = Duration::from_secs(1);

/// Keeps the key of `instance` alive, which wakes no watcher. Creates the key if it is new or has expired.
async fn announce(client: &Client, instance: u64) -> Result<(), ClientError> {
    let key = format!("{PREFIX}{instance}");
    if client.keep_alive(key.clone(), TTL, None).await?.is_none() {
        client.put_with_ttl(key, format!("instance-{instance}.example.org:443"), TTL).await?;
    }
    Ok(())
}

/// Runs one instance after another. Each refreshes its key a few times, and then dies without deleting it.
async fn run_instances(client: &Client) -> Result<(), ClientError> {
    for instance in 1u64.. {
        for _ in 0..3 {
            match announce(client, instance).await {
                Err(error) if error.is_retryable() || error.is_indeterminate() => eprintln!("{error}"),
                Err(error) => return Err(error),
                Ok(()) => tokio::time::sleep(TTL / 5).await,
            }
        }
    }
    Ok(())
}

/// Keeps the addresses of the live instances, and prints each change.
async fn run_directory(mut watch: Watch) -> Result<(), ClientError> {
    let mut addresses: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    let report = |state: &str, address: &Bytes| println!("{state} {}", String::from_utf8_lossy(address));
    loop {
        let (key, address) = match watch.next().await? {
            WatchItem::Listed(row) => (row.key, row.found.value),
            WatchItem::Event(event) if event.kind == WatchEventKind::Put => (event.key, event.value),
            WatchItem::Event(event) => {
                if let Some(address) = addresses.remove(&event.key) {
                    report("down", &address);
                }
                continue;
            }
            // The watch has missed changes of this shard, and lists its keys again.
            WatchItem::Reset { shard } => {
                let dropped = addresses.extract_if(.., |key, _| watch.shard_of(key) == shard);
                dropped.for_each(|(_, address)| report("down", &address));
                continue;
            }
            WatchItem::Progress | WatchItem::ListDone | WatchItem::Synced => continue,
        };
        if addresses.insert(key, address.clone()).is_none() {
            report("up", &address);
        }
    }
}

pub async fn run(client: Client) -> Result<(), Box<dyn Error>> {
    let watch = client.list_and_watch(ScanRange::Prefix(PREFIX.into()), WatchOptions::default()).await?;
    tokio::try_join!(run_instances(&client), run_directory(watch))?;
    Ok(())
}
