//! The commands on hashes, sets and lists. The expected replies are those of Valkey.

use std::collections::BTreeSet;

use super::Client;
use crate::resp::value::Value;

const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

#[test]
fn hashes_answer_as_in_redis() {
    Client::new().check(&[
        ("hset h z 1 a x m 3", "3"),
        ("hset h z 2 b", "ERR wrong number of arguments for 'hset' command"),
        ("hset h z 2 b 4", "1"),
        ("hsetnx h z 9", "0"),
        ("hincrby h z 5", "7"),
        ("hincrby h a 1", "ERR hash value is not an integer"),
        ("hincrbyfloat h m 0.1", "3.1"),
        ("hincrbyfloat h m inf", "ERR value is NaN or Infinity"),
        ("hgetall h", "[z 7 a x m 3.1 b 4]"),
        ("hmget h a no", "[x nil]"),
        ("hstrlen h m", "3"),
        ("hscan h 0 match [a-b] count 1 novalues", "[0 [a b]]"),
        ("hdel h z a m no", "3"),
        ("hrandfield h -2 withvalues", "[b 4 b 4]"),
        ("hrandfield h 2", "[b]"),
        ("hdel h b", "1"),
        ("exists h", "0"),
    ]);
}

#[test]
fn sets_answer_as_in_redis() {
    Client::new().check(&[
        ("sadd a 10 9 -1 9", "3"),
        ("smembers a", "[-1 9 10]"),
        ("sadd b y 9 x 10", "4"),
        ("smembers b", "[y 9 x 10]"),
        ("sinter b a a", "[9 10]"),
        ("sintercard 2 a b limit 1", "1"),
        ("sdiff a b no", "[-1]"),
        ("sdiff a a", "[]"),
        ("sunionstore a a b", "5"),
        ("smismember a x z", "[1 0]"),
        ("set text 1", "OK"),
        ("smove a text x", WRONG_TYPE),
        ("sinter no text", WRONG_TYPE),
        ("smove a c x", "1"),
        ("smove c c x", "1"),
        ("spop c 5", "[x]"),
        ("sinterstore text a no", "0"),
        ("exists c text", "0"),
    ]);
}

#[test]
fn lists_answer_as_in_redis() {
    Client::new().check(&[
        ("lpushx l a", "0"),
        ("rpush l a b a c a", "5"),
        ("lpush l y x", "7"),
        ("lindex l -8", "nil"),
        ("lindex l -7", "x"),
        ("lset l 7 z", "ERR index out of range"),
        ("lpos l a rank -2 count 0", "[4 2]"),
        ("lpos l a count 0 maxlen 4", "[2]"),
        ("lrem l -2 a", "2"),
        ("linsert l after b z", "6"),
        ("linsert l after no z", "-1"),
        ("set text 1", "OK"),
        ("lmove l text left left", WRONG_TYPE),
        ("rpoplpush l l", "c"),
        ("ltrim l 0 -2", "OK"),
        ("lrange l 0 -1", "[c x y a b]"),
        ("lmpop 2 no l right count 2", "[l [b a]]"),
        ("blpop no l 0", "[l c]"),
        ("blmove l m left right 0", "x"),
        ("expire m 1000", "1"),
        ("rpoplpush m m", "x"),
        ("persist m", "1"),
        ("lpop l 9", "[y]"),
        ("exists l", "0"),
    ]);
}

/// Runs `command` with 1000 further arguments, which fill several pages.
fn fill(client: &Client, command: &str) {
    let elements: Vec<String> = (0..1000).map(|index| format!("element-{index}")).collect();
    assert_eq!(client.text(&format!("{command} {}", elements.join(" "))), "1000");
    client.forget_pages();
}

fn words(text: &str) -> impl Iterator<Item = String> {
    text.split(['[', ']', ' ']).filter(|word| !word.is_empty()).map(str::to_owned)
}

#[test]
fn scan_returns_each_member_once_while_the_set_shrinks() {
    let client = Client::new();
    fill(&client, "sadd s");
    let mut seen = BTreeSet::new();
    let mut cursor = "0".to_owned();
    while seen.is_empty() || cursor != "0" {
        let mut names: Vec<String> = words(&client.text(&format!("sscan s {cursor} count 70"))).collect();
        cursor = names.remove(0);
        assert!(names.len() <= 70);
        client.run(&format!("srem s {}", names[..names.len() / 2].join(" ")));
        assert!(names.into_iter().all(|name| seen.insert(name)));
    }
    assert_eq!(seen.len(), 1000);
    client.check(&[("sscan s 18446744073709551615", "[0 []]")]);
}

#[test]
fn random_picks_are_distinct_and_bounded() {
    let client = Client::new();
    fill(&client, "sadd s");
    assert!(matches!(client.run("srandmember s -9223372036854775807"), Value::Error(_)));
    let mut seen: BTreeSet<String> = words(&client.text("spop s 600")).collect();
    assert_eq!(seen.len(), 600);
    seen.extend(words(&client.text("srandmember s 9223372036854775807")));
    assert_eq!(seen.len(), 1000);
    client.check(&[("scard s", "400")]);
}

#[test]
fn search_of_a_list_reads_only_as_far_as_it_must() {
    let client = Client::new();
    fill(&client, "rpush l");
    assert_eq!(client.cost(|| client.check(&[("lrem l -1 element-997", "1")])).page_reads, 1);
    client.check(&[("lpos l element-998", "997"), ("lpos l element-3 rank -1", "3")]);
}
