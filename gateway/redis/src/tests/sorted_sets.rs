//! Sorted sets, bitmaps and `SORT`. The interop tier compares their replies with those of a real server.

use super::{Client, batch};

/// Returns a client with the sorted set `z`, in which each `n` below `count` has the score `n`.
fn with_members(count: usize) -> Client {
    let client = Client::new();
    let pairs: Vec<_> = (0..count).map(|n| format!("{n} {n}")).collect();
    assert_eq!(client.text(&format!("zadd z {}", pairs.join(" "))), count.to_string());
    client
}

#[test]
fn scores_sort_across_signs_and_both_zeros_are_equal() {
    Client::new().check(&[
        ("zadd z inf f 5e-324 e -0 d 0 c -5e-324 b -inf a", "6"),
        ("zrange z 0 -1", "[a b c d e f]"),
        ("zrangebyscore z -0 0", "[c d]"),
        ("zrangebyscore z (-inf (0", "[b]"),
        ("zrevrangebyscore z inf (-0", "[f e]"),
        ("zrange z (e [b bylex rev limit 1 5", "[c b]"),
        ("zcount z (inf -inf", "0"),
    ]);
}

#[test]
fn new_score_replaces_the_old_one_and_an_error_changes_nothing() {
    Client::new().check(&[
        ("zadd z 1 a 2 b inf a", "2"),
        ("zadd z 7 b nan c", "ERR value is not a valid float"),
        ("zincrby z -inf a", "ERR resulting score is not a number (NaN)"),
        ("zrange z 0 -1 withscores", "[b 2 a inf]"),
        ("zrem z a a b", "2"),
        ("exists z", "0"),
    ]);
}

#[test]
fn commands_on_a_large_sorted_set_read_few_pages() {
    let client = with_members(5000);
    client.check(&[("pexpireat z 9000000000000", "1"), ("sadd few 7 x", "2")]);
    assert!(client.store.0.lock().pages() > 40);
    for step in [
        ("zrevrank z 1000", "3999"),
        ("zcount z (10 4000", "3990"),
        ("zrangebyscore z 0 inf limit 3000 1", "[3000]"),
        ("zinter 2 z few withscores", "[7 8]"),
        ("zpopmax z", "[4999 4999]"),
        ("zremrangebyrank z 1 -2", "4997"),
    ] {
        client.forget_pages();
        assert!(client.cost(|| client.check(&[step])).page_reads <= 6, "{step:?}");
    }
    client.check(&[("zrange z 0 -1", "[0 4998]"), ("pexpiretime z", "9000000000000")]);
}

#[test]
fn large_ranges_are_removed_on_a_full_disk() {
    let client = with_members(2500);
    client.store.0.lock().is_disk_full = true;
    client.check(&[("zremrangebyscore z 0 1399", "1400"), ("zmscore z 1399 1400", "[nil 1400]")]);
    client.check(&[("zremrangebyrank z 0 -1", "1100"), ("exists z", "0")]);
}

#[test]
fn pipelined_pops_find_their_pages_together() {
    let client = with_members(5000);
    client.forget_pages();
    let window: Vec<_> = (0..20).map(|_| batch(&["zpopmin z"])).collect();
    let pops = client.cost(|| drop(client.runtime.block_on(client.executor().execute(&window))));
    // The root, the lowest scores, and their names.
    assert_eq!(pops.loads, 3);
    client.check(&[("zcard z", "4980"), ("zmscore z 19 20", "[nil 20]"), ("zrank z 20", "0")]);
}

#[test]
fn commands_that_change_nothing_do_not_commit() {
    let client = with_members(2);
    client.check(&[("setbit b 3 1", "0")]);
    let steps = [("zadd z 1 1", "0"), ("zremrangebyscore z 5 9", "0"), ("setbit b 3 1", "1")];
    assert_eq!(client.cost(|| client.check(&steps)).commits, 0);
}

#[test]
fn repeating_a_key_cannot_cause_unbounded_work() {
    let client = Client::new();
    client.check(&[(&format!("zadd z 1 {}", "m".repeat(1 << 20)), "1"), ("setbit b 9000000 1", "0")]);
    for (command, repeated) in
        [("zunionstore out 600", " z"), ("bitop or out", " b"), ("sort z alpha store out", " get #")]
    {
        let reply = client.text(&format!("{command}{}", repeated.repeat(600)));
        assert!(reply.contains("needs more than 536870912 bytes of memory"), "{command}: {reply}");
    }
    client.check(&[("exists out", "0")]);
}

#[test]
fn bit_fields_overflow_as_selected_and_stay_within_the_size_of_a_value() {
    Client::new().check(&[
        (
            "bitfield b set u8 0 1 set u1 67108864 1",
            "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
        ),
        ("getbit b 4294967295", "0"),
        ("exists b", "0"),
        (
            "bitfield b incrby i5 6 17 overflow sat incrby i5 6 -9 overflow fail incrby i5 6 -1",
            "[-15 -16 nil]",
        ),
        ("bitpos b 1", "6"),
        ("bitcount b 7 -1 bit", "0"),
    ]);
}

#[test]
fn sort_looks_up_strings_and_hash_fields() {
    Client::new().check(&[
        ("rpush l a b c", "3"),
        ("mset wa 3 wb -1", "OK"),
        ("hset ha f x", "1"),
        ("sort l by w* desc limit 0 2 get # get h*->f", "[a x c nil]"),
        ("sort l store l", "ERR One or more scores can't be converted into double"),
        ("sort l by w* store l", "3"),
        ("lrange l 0 -1", "[b c a]"),
    ]);
}
