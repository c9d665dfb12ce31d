//! Tests of how large runs are admitted.

use std::time::Duration;

use flotilla_env::memory::{LIMIT_BYTES_MIN, MemoryBudget, Share};

use super::Client;
use crate::working_memory::WorkingMemory;

#[test]
fn short_command_with_much_work_waits_for_memory_and_takes_effect_once() {
    let client = Client::new();
    client.check(&[(&format!("rpush long{}", " 1".repeat(8000)), "8000"), ("setbit bits 9000000 1", "0")]);
    let numbers: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    let numbers = numbers.join(" ");
    client.check(&[(&format!("sadd s {numbers}"), "100"), (&format!("xadd x 1 {numbers}"), "1-0")]);
    let pool = client.state.borrow().executor().gateway().env().memory.pool(Share::Scripts).clone();
    let taken = pool.force_acquire(pool.capacity());
    for command in [
        "lrange long 0 -1",
        "eval redis.pcall('lrange','long',0,-1) 0",
        "srandmember s -8000",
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

#[test]
fn command_beyond_a_quarter_of_the_memory_limit_fails_without_waiting() {
    let mut meter = WorkingMemory::new(&MemoryBudget::new(LIMIT_BYTES_MIN)).meter();
    assert!(meter.charge(LIMIT_BYTES_MIN / 4 + 1).is_err() && meter.shortage().is_none());
    assert!(meter.charge(LIMIT_BYTES_MIN / 4).is_err() && meter.shortage().is_some());
}
