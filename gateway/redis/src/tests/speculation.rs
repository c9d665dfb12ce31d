//! A run goes on after a missing page, on collections that a command has changed only in part. None of that
//! may show in the replies or in the store.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_env::Rng;
use flotilla_types::keys::{GENERATION_BYTES, generation_of, page_key};
use flotilla_types::slot_of_key;

use super::store::State;
use super::{Client, batch};
use crate::execution::batch::BatchOutcome;
use crate::resp::value::Value;
use crate::tree::{Page, PageId, Pages, Tree};

/// `K` is a key, `E` an element, `N` a number, `S` a score and `I` the id of a stream's entry.
const ON_ANY_TYPE: &str = "rename K K|copy K K replace|expire K 900000000 nx|persist K";
/// For each type, the command that adds an element, and the others.
const TYPES: [(&str, &str); 5] = [
    (
        "rpush K E",
        "lpush K E E|lpop K N|rpop K|lmove K K left right|ltrim K N -3|lrem K 0 E|lset K N E|lrange K 0 -1|\
         linsert K after E E|sort K alpha store K",
    ),
    ("hset K E E", "hdel K E E E E|hget K E|hsetnx K E N|hgetall K|hscan K 0"),
    ("sadd K E", "srem K E E E|smove K K E|sunionstore K K K|sdiffstore K K K|sintercard 2 K K|smembers K"),
    (
        "zadd K S E",
        "zpopmin K N|zpopmax K|zrem K E E|zincrby K S E|zremrangebyscore K S S|zremrangebyrank K N N|\
         zrevrank K E|zcount K S S|zrange K 0 -1 withscores|zunionstore K 2 K K|zinterstore K 2 K K|\
         zrangestore K K N -1|zlexcount K - +|zscan K 0|sort K alpha desc limit N N",
    ),
    (
        "xadd K 1-* f E",
        "xgroup create K g 0|xreadgroup group g E count N streams K >|xreadgroup group g E streams K 0|\
         xack K g I I I|xdel K I I|xtrim K minid I|xtrim K maxlen N|xclaim K g E 0 I I|xautoclaim K g E 0 I|\
         xgroup delconsumer K g E|xgroup setid K g I|xpending K g|xinfo groups K|xrevrange K + -",
    ),
];

fn fill_in(template: &str, random: &Rng) -> String {
    let words = template.split(' ').map(|word| match word {
        "K" => ["{a}1", "{a}2", "b"][random.below(3) as usize].to_owned(),
        // Long common prefixes make the trees high.
        "E" => format!("{:0900}", random.below(40)),
        "N" => random.below(20).to_string(),
        "S" => random.below(4).to_string(),
        "I" => format!("1-{}", random.below(40)),
        _ => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

fn pipeline(client: &Client, commands: &[&str]) -> Vec<Value> {
    let executor = client.executor();
    let window: Vec<_> = commands.chunks(1).map(batch).collect();
    let mut replies = Vec::new();
    while replies.len() < window.len() {
        for outcome in client.runtime.block_on(executor.execute(&window[replies.len()..])) {
            let BatchOutcome::Done(done) = outcome else { panic!("{outcome:?}") };
            replies.extend(done);
        }
    }
    replies
}

/// The pages of the collection `key`, which records those that are read.
struct StoredPages<'a> {
    store: &'a State,
    key: &'a Bytes,
    reached: &'a mut BTreeSet<Bytes>,
}

impl Pages for StoredPages<'_> {
    fn get(&mut self, id: PageId) -> Option<Page> {
        let key = page_key(slot_of_key(self.key), generation_of(&self.store.rows[self.key].0), id.number);
        let page = Page::decode(self.store.rows.get(&key)?.0.clone()).ok()?;
        assert!(self.reached.insert(key), "a page has two parents");
        (page.stamp() == id.stamp).then_some(page)
    }

    fn request(&mut self, id: PageId, _: usize) {
        panic!("{id:?} is lost");
    }

    fn readahead_bytes(&self) -> usize {
        0
    }
}

/// Checks that the generations in use have exactly the pages of their trees, and deletes all others.
fn check_pages(store: &mut State) {
    let mut reached = BTreeSet::new();
    for (key, row) in store.rows.iter().filter(|(_, row)| row.2.is_collection()) {
        let tree = Tree::decode(row.0.slice(GENERATION_BYTES..)).unwrap();
        tree.entries(&mut StoredPages { store: &*store, key, reached: &mut reached }, 0..tree.len()).unwrap();
    }
    assert_eq!(store.pages(), reached.len(), "pages have leaked");
    store.rows.retain(|key, row| row.2.is_collection() || reached.contains(key));
}

#[test]
fn shared_commits_on_a_cold_cache_equal_single_commands_on_a_warm_one() {
    for (seed, (add, others)) in (0..).zip(TYPES) {
        let random = Rng::new(seed);
        let templates: Vec<_> = others.split('|').chain(ON_ANY_TYPE.split('|')).chain([add; 2]).collect();
        let pick = || templates[random.below(templates.len() as u64) as usize];
        let warm = Client::new();
        let cold = Client::new();
        for round in 0..20 {
            let chosen = if round % 10 == 0 { vec![add; 100] } else { (0..10).map(|_| pick()).collect() };
            let commands: Vec<_> = chosen.iter().map(|template| fill_in(template, &random)).collect();
            let commands: Vec<_> = commands.iter().map(String::as_str).collect();
            cold.forget_pages();
            let replies = if round % 2 == 0 { cold.multi(&commands) } else { pipeline(&cold, &commands) };
            for (command, reply) in commands.iter().zip(replies) {
                assert_eq!(reply, warm.run(command), "seed {seed}, round {round}: {command:.40}");
            }
            check_pages(&mut cold.store.0.lock());
        }
    }
}

#[test]
fn pages_that_only_a_discarded_run_reads_do_not_exceed_the_limit() {
    let client = Client::new();
    let element = vec![b'x'; 1 << 20];
    for _ in 0..33 {
        client.run_args(&[b"rpush", b"l", &element]);
    }
    client.check(&[("rpush l last", "34")]);
    client.forget_pages();
    assert_eq!(client.multi(&["ltrim l -1 -1", "lrange l 0 -1"])[1], Value::Array(vec![Value::bulk("last")]));
}
