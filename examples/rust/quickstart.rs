//! Uses Flotilla through the Rust client, which sends each request straight to the right leader.
//!
//! Start a cluster with `make up`, then run `cargo run -p flotilla-examples -- quickstart`.

use std::error::Error;
use std::time::Duration;

use flotilla_client::{CasResult, Client, Expected, ScanOptions, ScanRange};

pub async fn run(client: Client) -> Result<(), Box<dyn Error>> {
    client.put("rust/greeting", "hello").await?;
    let found = client.get("rust/greeting").await?.ok_or("the key is missing")?;
    println!("greeting: {}", String::from_utf8_lossy(&found.value));

    // Two writers have read the same version. Only the first may replace it.
    for value in ["hello, world", "hello, moon"] {
        let expected = Expected::Version(found.version);
        match client.compare_and_set("rust/greeting", expected, Some(value.into())).await? {
            CasResult::Done(_) => println!("{value}: written"),
            CasResult::Failed { .. } => println!("{value}: conflict"),
        }
    }

    // The client retries through leader changes by itself, and applies each call at most once.
    client.put("rust/visits", "0").await?;
    println!("visits: {}", client.increment("rust/visits", 1).await?.value);

    client.put_with_ttl("rust/session", "ada", Duration::from_secs(1800)).await?;

    let mut scan = client.scan(ScanRange::Prefix("rust/".into()), ScanOptions::default());
    while let Some(page) = scan.next_page().await? {
        for (key, found) in page {
            println!("{} = {}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&found.value));
        }
    }
    Ok(())
}
