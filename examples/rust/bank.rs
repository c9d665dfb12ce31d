//! Transfers money between accounts in different shards. Every audit finds the same total, whichever nodes
//! fail meanwhile.
//!
//! Start a cluster with `make up`, then run `cargo run -p flotilla-examples -- bank` until Ctrl-C.

use std::error::Error;
use std::time::Duration;

use flotilla_client::{Bytes, Client, ClientError, Expected, Ops, Transaction, Txn};

const ACCOUNTS: [&str; 4] = ["rust/bank/ada", "rust/bank/bob", "rust/bank/eve", "rust/bank/joe"];

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn parse(balance: Option<Bytes>) -> Result<u64> {
    Ok(str::from_utf8(&balance.ok_or("the account does not exist")?)?.parse()?)
}

/// Moves `amount` unless the source has less, and returns the amount that was moved.
async fn transfer(client: &Client, from: &'static str, to: &'static str, amount: u64) -> Result<u64> {
    // The closure runs again if another transfer has changed one of the two balances.
    let body = |tx: Transaction| async move {
        let Some(rest) = parse(tx.get(from).await?)?.checked_sub(amount) else { return Ok(0) };
        tx.put(from, rest.to_string());
        tx.put(to, (parse(tx.get(to).await?)? + amount).to_string());
        Ok(amount)
    };
    client.transact(body).await
}

/// Reads all balances at one moment, and returns their sum.
async fn audit(client: &Client) -> Result<u64> {
    let accounts = client.get_many(ACCOUNTS).await?;
    accounts.into_iter().map(|account| parse(account.map(|found| found.value))).sum()
}

pub async fn run(client: Client) -> Result<()> {
    let open = ACCOUNTS.into_iter().fold(Ops::new(), |ops, account| ops.put(account, "100"));
    client.txn(Txn::new().when(ACCOUNTS[0], Expected::Absent).then(open)).await?;

    for round in 0.. {
        let [first, second, third] = [0, 1, 2].map(|offset| ACCOUNTS[(round + offset) % ACCOUNTS.len()]);
        let transfers = (transfer(&client, first, second, 30), transfer(&client, second, third, 20));
        match tokio::try_join!(transfers.0, transfers.1, audit(&client)) {
            Ok((one, other, total)) => println!("moved {}, total {total}", one + other),
            // A transfer whose outcome is unknown was applied completely or not at all.
            Err(error) => match error.downcast_ref::<ClientError>() {
                Some(error) if error.is_retryable() || error.is_indeterminate() => eprintln!("{error}"),
                _ => return Err(error),
            },
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}
