//! The list-append workload: every write appends a unique token, and every read returns a whole list.

use flotilla_checker::history::Action;
use flotilla_env::Rng;

use super::client::TxnClient;
use crate::keys::KeyPool;
use crate::txn_request::{KeyAction, TxnRequest};

/// Executes one random operation, and returns whether it was acknowledged.
pub(super) async fn run_one(client: &TxnClient, lists: &KeyPool, rng: &Rng) -> bool {
    // A key may be drawn twice, which tests that a transaction sees its own appends.
    let keys =
        |min, max| -> Vec<String> { (0..rng.range(min, max)).map(|_| lists.random_key(rng).name).collect() };
    let append = || Action::Append { value: format!("{};", client.unique()).into() };
    let actions = |keys: Vec<String>| -> Vec<KeyAction> {
        keys.into_iter().map(|key| (key, if rng.permille(650) { append() } else { Action::Get })).collect()
    };
    if client.speaks_redis() && rng.permille(400) {
        let keys_max = rng.one_of(&[1, 3]);
        let requests: Vec<TxnRequest> =
            (0..rng.range(2, 5)).map(|_| TxnRequest::new(Vec::new(), actions(keys(1, keys_max)))).collect();
        return client.pipeline(&requests).await;
    }
    match rng.below(100) {
        0..25 => {
            let then = actions(keys(2, 4));
            let last_key = then[then.len() - 1].0.clone();
            let is_acknowledged = client.one_shot(&[], &[], then, Vec::new()).await.is_some();
            if is_acknowledged && rng.permille(500) {
                // The participants may not have applied the transaction yet.
                client.plain(&last_key, Action::Get).await;
            }
            is_acknowledged
        }
        25..42 => {
            let compared = keys(1, 2);
            let Some(seen) = client.read(&compared).await else { return false };
            let then = actions(keys(1, 3));
            let otherwise = actions(keys(0, 2));
            client.one_shot(&compared, &seen, then, otherwise).await.is_some()
        }
        42..54 => {
            let read = keys(1, 2);
            let used = keys(1, 3);
            client.closure(&read, &|_| actions(used.clone())).await
        }
        54..72 => client.read(&keys(2, 4)).await.is_some(),
        72..84 => client.plain(&lists.random_key(rng).name, append()).await,
        84..96 => client.plain(&lists.random_key(rng).name, Action::Get).await,
        _ => client.scan(lists.random_range(rng)).await,
    }
}
