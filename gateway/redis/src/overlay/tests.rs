//! Tests of the overlay's validations and limits.

use flotilla_proto::kv_v1::Compare;
use flotilla_proto::kv_v1::txn::Condition;

use super::*;

#[test]
fn validation_covers_only_what_was_observed_and_ends_with_the_next_load() {
    let keys = ["a", "b"].map(Bytes::from);
    let get = |key: &Bytes| [((key.clone(), Need::Value), Reply { value: Some(key.clone()), ..Reply::ok() })];
    let mut overlay = Overlay::new(0);
    for key in &keys {
        overlay.load(get(key)).unwrap();
        overlay.exists(key).unwrap();
    }
    overlay.mark_validated();
    assert!(overlay.to_txn(&[], &Rng::new(0)).is_none());
    overlay.get(&keys[0]).unwrap();
    assert!(overlay.to_txn(&[], &Rng::new(0)).is_some());
    overlay.mark_validated();
    overlay.load(get(&keys[1])).unwrap();
    assert!(overlay.to_txn(&[], &Rng::new(0)).is_some());
}

#[test]
fn forecast_expiry_is_compared_even_after_one_read_or_a_watch() {
    let key = Bytes::from("a");
    let mut forecast = Forecast::new(Duration::from_millis(50));
    let mut reply = Reply { value: Some(key.clone()), expires_at_ms: 9050, ttl_ms: 50, ..Reply::ok() };
    forecast.apply(&mut reply, 1000, false);
    let mut overlay = Overlay::new(0).for_retry(Some(forecast));
    overlay.load([((key.clone(), Need::Value), reply)]).unwrap();
    overlay.begin_run(1010);
    assert_eq!(overlay.observe_time(), 1050);
    assert!(!overlay.exists(&key).unwrap());
    let absent = Compare { key: key.clone(), condition: Some(Condition::Exists(false)) };
    let watch = Compare { key, condition: Some(Condition::Version(1)) };
    assert!(overlay.to_txn(&[], &Rng::new(0)).unwrap().compares.contains(&absent));
    assert!(overlay.to_txn(&[watch], &Rng::new(0)).unwrap().compares.contains(&absent));
}

#[test]
fn keys_count_towards_the_limits_of_a_run() {
    let key = |byte: u8| Bytes::from(vec![byte; Limits::ORDINARY.txn.bytes / 2 + 1]);
    let mut overlay = Overlay::new(0);
    assert!(overlay.exists(&key(1)).is_ok());
    assert!(matches!(overlay.exists(&key(2)), Err(Stop::Exceeded(_))));
    assert!(matches!(overlay.put(&key(1), key(2), None), Err(Stop::Exceeded(_))));
}
