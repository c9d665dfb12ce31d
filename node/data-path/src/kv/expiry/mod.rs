//! The leader's part in the expiry of keys. The `expiry` module of `flotilla-shardkv` explains the rules.
//!
//! The state machine has no clock, so the leader proposes every command that moves a shard's time:
//!
//! | When                                   | The leader                                   | Module         |
//! |----------------------------------------|----------------------------------------------|----------------|
//! | a shard has expired rows               | proposes `Expire` at a limited rate          | `pacer`        |
//! | a read finds a key due                 | proposes `Tick`, or ends a hold              | `due`          |
//! | a transaction has an expiry conflict   | retries it, and then holds its keys          | `conflict`     |
//! | a continuous backup delays a renewal   | proposes `GracePeriod`                       | `grace`        |
//! | an outage ends                         | proposes `GracePeriod`                       | in `Group`     |
//! | a holder's keys keep expiring          | pauses its clock, and proposes `HoldExpiry`  | `reservations` |

mod conflict;
mod due;
mod grace;
mod pacer;

pub use due::DueKeys;
pub use pacer::{BaseCommit, ExpiryPacer};
