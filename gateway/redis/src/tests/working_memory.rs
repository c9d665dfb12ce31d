//! Tests of how large runs are admitted.

use std::time::Duration;

use flotilla_gateway::Reason;
use flotilla_resources::memory::{LIMIT_BYTES_MIN, MemoryBudget, Share};
use flotilla_resources::resource::Resource;
use flotilla_types::shares::UNMETERED;

use super::{Client, call};
use crate::overlay::working_memory::Meter;

#[test]
fn short_command_with_much_work_waits_for_memory_and_takes_effect_once() {
    let client = Client::new();
    client.check(&[(&format!("rpush long{}", " 1".repeat(8000)), "8000"), ("setbit bits 9000000 1", "0")]);
    client.check(&[(&format!("rpush longer{}", " 1".repeat(16_000)), "16000")]);
    let numbers: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    let numbers = numbers.join(" ");
    client.check(&[(&format!("sadd s {numbers}"), "100"), (&format!("xadd x 1 {numbers}"), "1-0")]);
    let pool = client.executor().working_memory().clone();
    let taken = pool.force_acquire(UNMETERED, pool.capacity());
    for command in [
        "lrange long 0 -1",
        "eval redis.pcall('lrange','long',0,-1) 0",
        "srandmember s -8000",
        "copy longer out",
        &format!("rpush out{}", " 1".repeat(50_000)),
        "bitcount bits",
        "bitpos bits 1",
        "bitop not out bits",
        &format!("zunionstore out 100{}", " s".repeat(100)),
        &format!("zintercard 100{}", " s".repeat(100)),
        &format!("sort s{}", " get #".repeat(100)),
        &format!("xread streams{}{}", " x".repeat(400), " 0".repeat(400)),
    ] {
        assert!(client.text(command).starts_with("TRYAGAIN the node had no memory"), "{command}");
    }
    client.check(&[("lrange long 0 1", "[1 1]"), ("exists out", "0")]);
    client.runtime.spawn(async move {
        tokio::time::sleep(Duration::from_secs(5)).await;
        drop(taken);
    });
    client.multi(&["incr count", "lpop long 7999"]);
    client.check(&[("get count", "1"), ("llen long", "1")]);
    assert_eq!(pool.used(), 0);
}

#[tokio::test]
async fn command_stays_within_the_share_and_fails_beyond_it_without_waiting() {
    let budget = MemoryBudget::new(LIMIT_BYTES_MIN);
    let share = budget.bytes(Share::Scripts);
    let memory = budget.pool(Share::Scripts);
    let mut meter = Meter::new(memory);
    assert!(meter.charge(share + 1).is_err() && meter.shortage().is_none());
    assert!(meter.charge(share).is_err() && meter.shortage() == Some(share));
    let refused = Meter::acquire(memory, UNMETERED, share, call().deadline()).await;
    assert!(refused.is_err_and(|error| error.reason == Reason::TooLarge));
    let mut meter = Meter::acquire_large(memory, &Resource::new(1), UNMETERED).await.unwrap();
    assert!(meter.charge(share).is_ok() && meter.charge(1).is_err());
    assert_eq!(memory.used(), share / 4 * 3);
}
