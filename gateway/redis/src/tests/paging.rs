//! Tests of collections and databases on the overlay: their loads, pages, commits and conflicts.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_proto::kv_v1::Compare;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_resources::resource::Resource;
use flotilla_types::keys::{RESERVED_MESSAGE, split_database};
use futures::future::join_all;

use super::client::Cost;
use super::{Client, batch, execute};
use crate::execution::batch::BatchOutcome;
use crate::overlay::page_cache::PageCache;
use crate::resp::error;
use crate::resp::value::Value;
use crate::tree::Page;

/// Returns an element of which a page holds about 20.
fn element(index: usize) -> String {
    format!("{index:0200}")
}

/// Returns a client with a cold cache and the list `l`.
fn with_list(length: usize) -> Client {
    let client = Client::new();
    let elements: Vec<_> = (0..length).map(element).collect();
    client.check(&[(&format!("rpush l {}", elements.join(" ")), &length.to_string())]);
    client.forget_pages();
    client
}

fn concurrently(client: &Client, batches: &[&[&str]]) -> Vec<BatchOutcome> {
    let executor = client.executor();
    client.runtime.block_on(join_all(batches.iter().map(|commands| execute(&executor, batch(commands)))))
}

#[test]
fn write_loads_one_page_per_level_and_then_finds_them_in_the_cache() {
    let client = with_list(10_000);
    let write = || client.check(&[(&format!("lset l 5000 {}", element(0)), "OK")]);
    assert_eq!(client.cost(write), Cost { loads: 3, page_reads: 2, page_writes: 2, commits: 1 });
    assert_eq!(client.cost(write), Cost { loads: 1, page_reads: 0, page_writes: 2, commits: 1 });
    client.check(&[("lindex l 9000", &element(9000))]);
    assert_eq!(client.store.0.lock().validations, 0, "pages need none");
}

#[test]
fn concurrent_commands_and_scripts_load_their_pages_together() {
    let client = with_list(2000);
    let writes = client.cost(|| drop(concurrently(&client, &[&["lset l 900 x"], &["lset l 1900 x"]])));
    assert_eq!((writes.loads, writes.commits), (2, 1));
    let pops = client.cost(|| {
        for (index, outcome) in concurrently(&client, &[&["lpop l"][..]; 256]).into_iter().enumerate() {
            assert_eq!(outcome, BatchOutcome::Done(vec![Value::bulk(element(index))]));
        }
    });
    assert!(pops.loads <= 7 && pops.commits == 1, "{pops:?}");
    let drain =
        "local n = 0 while redis.call('llen', 'l') > 0 do redis.call('lpop', 'l') n = n + 1 end return n";
    let script = client.cost(|| assert_eq!(client.eval(drain, &[]), Value::Integer(1744)));
    assert!(script.loads <= 10, "{script:?}");
    client.check(&[("exists l", "0")]);
    assert_eq!(client.store.0.lock().pages(), 0);
}

#[test]
fn page_that_changed_after_the_load_of_its_root_is_a_conflict() {
    let client = with_list(100);
    let before = client.store.0.lock().rows.clone();
    client.multi(&["lset l 0 new", "rpop l"]);
    client.forget_pages();
    {
        let mut store = client.store.0.lock();
        store.later_rows = std::mem::replace(&mut store.rows, before);
        store.after_load = Some(|store| store.rows.extend(take(&mut store.later_rows)));
    }
    assert_eq!(client.multi(&["lindex l 0", "llen l"]), [Value::bulk("new"), Value::Integer(99)]);
}

#[test]
fn cached_page_is_not_used_after_another_node_has_written_it() {
    let client = with_list(100);
    let first_node = client.executor();
    client.check(&[("lindex l 0", &element(0))]);
    client.forget_pages();
    client.check(&[(&format!("lset l 0 {}", element(7)), "OK")]);
    let outcome = client.runtime.block_on(execute(&first_node, batch(&["lindex l 0"])));
    assert_eq!(outcome, BatchOutcome::Done(vec![Value::bulk(element(7))]));
}

#[test]
fn lost_page_is_reported_as_corruption_and_the_key_can_be_deleted() {
    let client = with_list(100);
    client.store.0.lock().rows.retain(|key, _| key == "l");
    assert!(client.text("lpop l").starts_with("ERR the collection 'l' is corrupt"));
    client.check(&[("llen l", "100"), ("del l", "1")]);
}

#[test]
fn batch_beyond_a_limit_leaves_nothing_in_a_shared_collection() {
    let client = with_list(100);
    let too_large = ["rpush l b", "lpop l", "setrange x 5000000 x", "setrange y 5000000 x"];
    let outcomes = concurrently(&client, &[&["rpush l a"], &too_large, &["rpush l c"]]);
    assert!(matches!(outcomes[1], BatchOutcome::Failed(_)), "{outcomes:?}");
    client.check(&[("lrange l 100 -1", "[a c]")]);
}

#[test]
fn transactions_share_a_commit_and_a_watch_fails_only_its_own() {
    let client = Client::new();
    client.check(&[("set {l}a 1", "OK"), ("set {l}b 2", "OK"), ("set {l}b 3", "OK")]);
    let executor = client.executor();
    let exec = |key: &'static str, version, commands: &[&str]| {
        let mut batch = Arc::into_inner(batch(commands)).unwrap();
        batch.watches = vec![Compare { key: key.into(), condition: Some(Condition::Version(version)) }];
        execute(&executor, Arc::new(batch))
    };
    let transactions = [
        exec("{l}a", 1, &["rpush l first", "del {l}a"]),
        exec("{l}a", 1, &["rpush l overwritten"]),
        exec("{l}b", 2, &["rpush l outdated", "del {l}b"]),
        exec("{l}b", 3, &["rpush l last"]),
    ];
    let shared = client.cost(|| {
        let outcomes = client.runtime.block_on(join_all(transactions));
        assert_eq!(outcomes[1..3], [BatchOutcome::WatchFailed, BatchOutcome::WatchFailed]);
    });
    assert_eq!(shared.commits, 2, "the first one fails");
    client.check(&[("lrange l 0 -1", "[first last]")]);
}

#[test]
fn only_a_move_within_a_slot_keeps_the_pages() {
    let client = with_list(100);
    let pages = client.store.0.lock().pages();
    let moves = [("expire l 9000", "1"), ("rename l {l}2", "OK"), ("move {l}2 3", "1"), ("select 3", "OK")];
    assert_eq!(client.cost(|| client.check(&moves)).page_writes, 0);
    client.check(&[("copy {l}2 l db 0", "1"), ("lset {l}2 50 x", "OK"), ("rename {l}2 other", "OK")]);
    client.forget_pages();
    client.check(&[("lindex l 50", &element(50)), ("persist l", "1"), ("set l 1", "OK"), ("select 3", "OK")]);
    client.check(&[("lindex other 50", "x"), ("persist other", "1"), ("exists {l}2", "0")]);
    assert_eq!(client.store.0.lock().pages(), pages);
}

#[test]
fn trim_that_keeps_little_does_not_delete_each_page() {
    let client = with_list(10_000);
    let trim = client.cost(|| client.check(&[("ltrim l 100 199", "OK")]));
    assert!(trim.page_writes < 20 && client.store.0.lock().pages() < 20, "{trim:?}");
    client.forget_pages();
    client.check(&[("lindex l 50", &element(150))]);
}

#[test]
fn large_collection_is_renamed_as_the_error_says_and_trimmed_at_both_ends() {
    let client = Client::new();
    let push = format!("rpush {{l}}:new{}", format!(" {}", "x".repeat(100_000)).repeat(60));
    client.check(&[(&push, "60"), (&push, "120")]);
    let twice = format!("{push}{}", push.trim_start_matches("rpush {l}:new"));
    let refusal = client.text(&twice);
    assert!(refusal.contains("pages of collections") && refusal.contains("ctl finalize"), "{refusal}");
    assert!(client.text("rename {l}:new other").ends_with("as in RENAME {name}:new name"));
    assert!(client.text("copy {l}:new other").ends_with("copy its elements in parts"));
    client.check(&[("exists other", "0"), ("rename {l}:new l", "OK"), ("llen l", "120")]);
    client.forget_pages();
    let trim = client.cost(|| client.check(&[("ltrim l 30 31", "OK"), ("llen l", "2")]));
    assert_eq!((trim.page_reads, trim.page_writes), (2, 2));
}

#[test]
fn pops_work_on_a_full_disk() {
    let client = with_list(100);
    client.store.0.lock().is_disk_full = true;
    assert!(client.text("rpush l x").starts_with("OOM"));
    (0..100).for_each(|index| client.check(&[("lpop l", &element(index))]));
}

#[test]
fn string_commands_refuse_a_collection() {
    let client = with_list(1);
    for command in [
        "get l",
        "getdel l",
        "getset l 1",
        "getex l ex 9",
        "set l 1 get",
        "append l 1",
        "incr l",
        "strlen l",
        "getrange l 0 1",
        "setrange l 999999999 x",
        "incrbyfloat l x",
    ] {
        assert_eq!(client.run(command), error::wrong_type(), "{command}");
    }
    client.check(&[("mget l", "[nil]"), ("type l", "list"), ("ttl l", "-1"), ("set l 1", "OK")]);
    assert_eq!(client.run("lpop l"), error::wrong_type());
}

#[test]
fn select_outlasts_a_transaction_but_not_a_script() {
    let client = Client::new();
    client.multi(&["set k 0", "select 1", "set k 1", "select 16"]);
    assert_eq!(client.eval("redis.call('select', 0) return redis.call('get', 'k')", &[]), Value::bulk("0"));
    assert_eq!(client.multi(&["eval redis.call('select',0) 0", "get k"])[1], Value::bulk("1"));
    client.check(&[("multi", "OK"), ("select 2", "QUEUED"), ("discard", "OK"), ("get k", "1")]);
    client.check(&[("watch k", "OK"), ("set k 2", "OK"), ("multi", "OK"), ("select 2", "QUEUED")]);
    client.check(&[("exec", "nil"), ("get k", "2"), ("move k 0", "0"), ("reset", "RESET"), ("get k", "0")]);
}

#[test]
fn no_name_reaches_a_reserved_key() {
    let client = with_list(100);
    let page = client.store.0.lock().rows.keys().next_back().unwrap().clone();
    assert_eq!(client.run_args(&[b"del", &page]), Value::error(format!("ERR {RESERVED_MESSAGE}")));
    assert!(client.run_args(&[b"eval", b"return redis.call('get', ARGV[1])", b"0", &page]).is_error());
    assert_eq!(client.run_args(&[b"eval", b"return #KEYS", b"2", b"", b"l"]), Value::Integer(2));
}

#[test]
fn cache_stays_within_its_memory_and_keeps_the_page_in_use() {
    let rows = take(&mut with_list(2000).store.0.lock().rows);
    let pages = rows.into_iter().filter(|(key, _)| split_database(key).is_none());
    let pages: Vec<(Bytes, Page)> = pages.map(|(key, row)| (key, Page::decode(row.0).unwrap())).collect();
    let memory = Resource::new(200_000);
    let cache = PageCache::new(memory.clone());
    for (key, page) in &pages {
        cache.set(key.clone(), Some(page.clone()));
        assert!(cache.get(&pages[0].0, page.stamp()).is_some());
        assert!(memory.used() <= memory.capacity());
    }
}
