//! `flotilla ctl locks` and `flotilla ctl break-lock`.

use anyhow::Result;
use flotilla_client::health::format;
use flotilla_client::{AdminCode, Client, ClientError, HeldLock};
use serde_json::{Value, json};

use crate::table::{render, table};
use crate::{GlobalArgs, output};

/// Prints the locks that are held.
pub async fn list(global: &GlobalArgs, client: &Client) -> Result<()> {
    let locks = client.admin().locks().await?;
    if global.json {
        return output::json(&json!({ "locks": locks.iter().map(to_json).collect::<Vec<_>>() }));
    }
    let mut rows = table(["lock", "holder", "user", ">token", ">expires in"]);
    for HeldLock { name, holder, user, token, ttl_ms } in locks {
        // Users choose these names, so they must not reach an admin's terminal as control characters.
        let [name, holder] = [name, holder].map(|text| text.escape_debug().to_string());
        let user = if user.is_empty() { "-".to_owned() } else { user };
        rows.add_row([name, holder, user, token.to_string(), format::millis(ttl_ms)]);
    }
    output::raw(&[render(&rows).as_bytes()])
}

/// Releases the lock `name`, regardless of its holder.
pub async fn break_lock(global: &GlobalArgs, client: &Client, name: &str) -> Result<()> {
    let admin = client.admin();
    let Some(lock) = admin.locks().await?.into_iter().find(|lock| lock.name == name) else {
        let message = format!("lock {name:?} is not held; `flotilla ctl locks` lists those that are");
        return Err(ClientError::Admin { code: AdminCode::NotFound, message }.into());
    };
    admin.unlock(name, lock.token).await?;
    if global.json {
        return output::json(&to_json(&lock));
    }
    output::line(format!("broke lock {name:?}, which {:?} held with token {}", lock.holder, lock.token))
}

fn to_json(HeldLock { name, holder, user, token, ttl_ms }: &HeldLock) -> Value {
    json!({ "name": name, "holder": holder, "user": user, "token": token, "ttl_ms": ttl_ms })
}
