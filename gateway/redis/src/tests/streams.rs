//! Tests of streams. The interop tier also compares random commands with a real server.

use super::Client;

/// Returns a client with the entries 1 to `length` in the stream `s`, which has the group `g`.
fn with_stream(length: usize, value: &str) -> Client {
    let client = Client::new();
    let adds: Vec<String> = (1..=length).map(|id| format!("xadd s {id} f {value}")).collect();
    client.multi(&adds.iter().map(String::as_str).collect::<Vec<_>>());
    client.check(&[("xgroup create s g 0", "OK")]);
    client.forget_pages();
    client
}

#[test]
fn ids_ascend_despite_deletions_and_a_slower_clock() {
    let too_small = "ERR The ID specified in XADD is equal or smaller than the target stream top item";
    Client::new().check(&[
        ("xadd s nomkstream * f v", "nil"),
        ("xtrim s maxlen 0", "0"),
        ("xadd s 0 f v", "ERR The ID specified in XADD must be greater than 0-0"),
        ("exists s", "0"),
        ("xadd s 0-* f v", "0-1"),
        ("xadd s maxlen 0 99999999999999-18446744073709551615 f v", "99999999999999-18446744073709551615"),
        ("xlen s", "0"),
        ("xadd s 5 f v", too_small),
        ("xadd s 99999999999999-* f v", too_small),
        ("xadd s * f v", "100000000000000-0"),
        ("xsetid s 18446744073709551615-18446744073709551615", "OK"),
        ("xadd s * f v", "ERR The stream has exhausted the last possible ID, unable to add more items"),
        ("xread streams s $", "nil"),
    ]);
}

#[test]
fn ranges_and_trims_span_pages() {
    with_stream(500, "v").check(&[
        ("xrange s (249 + count 2", "[[250-0 [f v]] [251-0 [f v]]]"),
        ("xrevrange s (400-0 - count 2", "[[399-0 [f v]] [398-0 [f v]]]"),
        ("xrange s 9 8", "[]"),
        ("xread streams none s 0 499", "[[s [[500-0 [f v]]]]]"),
        ("xtrim s maxlen ~ 401", "0"),
        ("xtrim s maxlen ~ 350", "100"),
        ("xtrim s maxlen ~ 0 limit 7", "7"),
        ("xtrim s minid 499", "391"),
        ("xdel s 499 499 1", "1"),
        ("xreadgroup group g a streams s >", "[[s [[500-0 [f v]]]]]"),
    ]);
}

#[test]
fn approximate_trim_keeps_no_large_entries_in_excess() {
    with_stream(9, &"v".repeat(20_000)).check(&[("xtrim s maxlen ~ 2", "7"), ("xtrim s minid ~ 9", "1")]);
}

#[test]
fn pending_entry_has_one_owner_until_it_is_acknowledged() {
    with_stream(4, "v").check(&[
        ("xreadgroup group g b count 2 streams s >", "[[s [[1-0 [f v]] [2-0 [f v]]]]]"),
        ("xreadgroup group g aa count 1 streams s >", "[[s [[3-0 [f v]]]]]"),
        ("xinfo groups s", "[[name g consumers 2 pending 3 last-delivered-id 3-0 entries-read 3 lag 1]]"),
        ("xclaim s g aa 3600000 1", "[]"),
        ("xclaim s g aa 0 1 4 justid", "[1-0]"),
        ("xpending s g", "[3 1-0 3-0 [[aa 2] [b 1]]]"),
        ("xdel s 1", "1"),
        ("xreadgroup group g aa streams s 0", "[[s [[1-0 nil] [3-0 [f v]]]]]"),
        ("xautoclaim s g c 3600000 0", "[0-0 [] [1-0]]"),
        ("xautoclaim s g c 0 0 count 1", "[3-0 [[2-0 [f v]]] []]"),
        ("xack s g 2 2 4", "1"),
        ("xgroup delconsumer s g aa", "1"),
        ("xpending s g", "[0 nil nil nil]"),
    ]);
}

#[test]
fn failed_command_consumes_and_acknowledges_nothing() {
    let client = with_stream(2, "v");
    client.run("xreadgroup group g a count 1 streams s >");
    let long_name = format!("xclaim s g {} 0 1 lastid 9", "n".repeat(4097));
    for command in ["xreadgroup group g a streams s none > >", "xack s g 1 x", "xdel s 1 x", &long_name] {
        assert!(client.run(command).is_error(), "{command:.50}");
    }
    let expected = "[[name g consumers 1 pending 1 last-delivered-id 1-0 entries-read 1 lag 1]]";
    client.check(&[("xinfo groups s", expected), ("xlen s", "2")]);
}

#[test]
fn repeated_attempt_of_a_blocked_consumer_writes_nothing() {
    let client = with_stream(1, "v");
    client.run("xreadgroup group g a streams s >");
    client.run("xlen s");
    let before = client.text("xinfo stream s full");
    let retry = "xreadgroup group g a block 0 streams s 18446744073709551615-18446744073709551615";
    client.check(&[(retry, "nil"), ("xinfo stream s full", &before)]);
    client.check(&[("xreadgroup group g a block 0 streams s >", "nil")]);
    assert_ne!(client.text("xinfo stream s full"), before, "the first attempt marks the consumer as seen");
}

#[test]
fn search_for_idle_entries_does_not_load_the_others() {
    let client = with_stream(100, &"v".repeat(5000));
    client.run("xreadgroup group g a streams s >");
    client.forget_pages();
    let search = client.cost(|| client.check(&[("xautoclaim s g b 3600000 0", "[0-0 [] []]")]));
    assert!(search.page_reads < 25, "{search:?}");
    client.check(&[("xgroup destroy s g", "1"), ("xtrim s maxlen 0", "100"), ("type s", "stream")]);
}
