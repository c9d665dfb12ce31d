//! Keys and values survive a round trip through their encodings, encoded keys sort like their fields, and
//! malformed bytes are rejected without a panic.

use bytes::Bytes;
use flotilla_shardkv::api::{Code, RowKind, ValueType};
use flotilla_shardkv::rows::{RowKey, ShardPrefix};
use flotilla_shardkv::values::{ChangeRow, DataRow, OpResult, SessionRow};
use flotilla_types::{ClientId, ConfigNum, ShardId};
use proptest::prelude::*;

fn prefix() -> impl Strategy<Value = ShardPrefix> {
    (any::<u32>(), any::<u64>())
        .prop_map(|(shard, num)| ShardPrefix { shard: ShardId(shard), acquired_config: ConfigNum(num) })
}

fn bytes() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from)
}

fn kind() -> impl Strategy<Value = RowKind> {
    prop_oneof![Just(RowKind::Data), Just(RowKind::Session)]
}

fn key() -> impl Strategy<Value = RowKey> {
    let at = (any::<u64>(), any::<u32>());
    prop_oneof![
        Just(RowKey::Group),
        Just(RowKey::DeferralLedger),
        any::<Vec<u8>>().prop_map(|key| RowKey::DeferredKeepAlive { key: key.into() }),
        any::<u64>().prop_map(|num| RowKey::Config { num: ConfigNum(num) }),
        any::<u32>().prop_map(|shard| RowKey::Shard { shard: ShardId(shard) }),
        at.prop_map(|(config, shard)| RowKey::PendingSourceGc {
            config: ConfigNum(config),
            shard: ShardId(shard)
        }),
        (prefix(), bytes()).prop_map(|(prefix, key)| RowKey::Data { prefix, key }),
        (prefix(), any::<u64>(), any::<u32>()).prop_map(|(prefix, client, lane)| RowKey::Session {
            prefix,
            client: ClientId(client),
            lane
        }),
        (prefix(), any::<u64>(), any::<u64>(), any::<u32>()).prop_map(|(prefix, bucket, client, lane)| {
            RowKey::SessionAge { prefix, bucket, client: ClientId(client), lane }
        }),
        (prefix(), any::<[u8; 18]>()).prop_map(|(prefix, id)| RowKey::Idempotency { prefix, id }),
        (prefix(), any::<u64>(), any::<[u8; 18]>())
            .prop_map(|(prefix, at_ms, id)| RowKey::IdempotencyExpiry { prefix, at_ms, id }),
        (prefix(), any::<(u64, u64, [u8; 18])>())
            .prop_map(|(prefix, (account, at_ms, id))| RowKey::LargeReply { prefix, account, at_ms, id }),
        (prefix(), any::<u64>()).prop_map(|(prefix, number)| RowKey::Change { prefix, number }),
        (prefix(), any::<u64>()).prop_map(|(prefix, number)| RowKey::Intent { prefix, number }),
        (prefix(), any::<(u64, u64)>()).prop_map(|(prefix, (epoch, nonce))| RowKey::Decision {
            prefix,
            epoch,
            nonce
        }),
        (prefix(), any::<u64>()).prop_map(|(prefix, version)| RowKey::Event { prefix, version }),
        (prefix(), kind(), bytes()).prop_map(|(prefix, kind, key)| RowKey::ChangeIndex { prefix, kind, key }),
        (prefix(), any::<u64>(), bytes()).prop_map(|(prefix, at_ms, key)| RowKey::Expiry {
            prefix,
            at_ms,
            key
        }),
    ]
}

fn value_type() -> impl Strategy<Value = ValueType> {
    (0..6_i32).prop_map(|number| ValueType::try_from(number).expect("a type"))
}

fn op_result() -> impl Strategy<Value = OpResult> {
    let code = prop_oneof![Just(Code::Ok), Just(Code::NoKey), Just(Code::CompareFailed)];
    let number = || prop_oneof![3 => Just(0u64), 1 => any::<u64>()];
    let value = (prop::option::of(bytes()), value_type());
    (code, any::<u64>(), value, (number(), number(), number()), any::<bool>()).prop_map(
        |(code, version, (value, value_type), (ttl_ms, expires_at_ms, length), created)| OpResult {
            code,
            version,
            value,
            value_type,
            ttl_ms,
            created,
            expires_at_ms,
            length,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn keys_round_trip_and_sort(a in key(), b in key()) {
        let left = Bytes::from(a.encode());
        let right = Bytes::from(b.encode());
        prop_assert_eq!(RowKey::decode(&left), Some(a.clone()));
        if std::mem::discriminant(&a) == std::mem::discriminant(&b) {
            prop_assert_eq!(left.cmp(&right), a.cmp(&b));
        }
    }

    #[test]
    fn data_rows_round_trip(version: u64, expires_at_ms: u64, value_type in value_type(), value in bytes()) {
        let row = DataRow { version, expires_at_ms, value_type, value };
        prop_assert_eq!(DataRow::decode(&row.encode().into()), Some(row));
    }

    #[test]
    fn session_rows_round_trip(
        seq: u64,
        issued_at_ms: u64,
        fingerprint: u32,
        account in 0..3u64,
        last in op_result(),
        results in prop::collection::vec(op_result(), 0..5),
    ) {
        let row = SessionRow { seq, issued_at_ms, fingerprint, result: last, results, account };
        prop_assert_eq!(SessionRow::decode(&row.encode().into()), Some(row));
    }

    #[test]
    fn change_rows_round_trip(kind in kind(), bytes: u32, key in bytes()) {
        let row = ChangeRow { kind, bytes, key };
        prop_assert_eq!(ChangeRow::decode(&row.encode().into()), Some(row));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
        let bytes = Bytes::from(bytes);
        RowKey::decode(&bytes);
        RowKey::prefix_of(&bytes);
        DataRow::decode(&bytes);
        SessionRow::decode(&bytes);
        ChangeRow::decode(&bytes);
    }
}

#[test]
fn newer_format_is_refused() {
    assert_eq!(DataRow::decode(&Bytes::from_static(&[2; 40])), None);
    assert_eq!(SessionRow::decode(&Bytes::from_static(&[4; 40])), None);
    assert_eq!(ChangeRow::decode(&Bytes::from_static(&[2; 40])), None);
}

#[test]
fn stored_session_codes_are_stable() {
    let row = |code: u8| {
        let fields: [&[u8]; 6] = [
            &[2, 0, 0, 0, 4],
            &5_u64.to_be_bytes(),
            &6_u64.to_be_bytes(),
            &[code],
            &7_u64.to_be_bytes(),
            &[0, 0],
        ];
        Bytes::from(fields.concat())
    };
    for (byte, code) in [(0, Code::Ok), (1, Code::NoKey), (2, Code::CompareFailed)] {
        let decoded = SessionRow::decode(&row(byte)).expect("a session row");
        assert_eq!(decoded.encode(), row(byte));
        assert_eq!(decoded.into_reply().code(), code);
    }
    assert_eq!(SessionRow::decode(&row(3)), None);
}

/// Backups hold these bytes, and outlive any disk format. A new layout needs a new format byte and a higher
/// `flotilla_dump::FORMAT`, and these rows must still decode.
#[test]
fn rows_in_backups_are_stable() {
    let number = u64::to_be_bytes;
    let data = DataRow { version: 2, expires_at_ms: 3, value_type: ValueType::String, value: "v".into() };
    assert_eq!(data.encode(), [&[1][..], &number(2), &number(3), b"v"].concat());
    assert_eq!(DataRow { value_type: ValueType::Stream, ..data }.encode()[0], 0x15);

    let result = OpResult {
        code: Code::Ok,
        version: 7,
        value: None,
        value_type: ValueType::String,
        ttl_ms: 0,
        created: false,
        expires_at_ms: 0,
        length: 0,
    };
    let inner =
        OpResult { value: Some("v".into()), created: true, expires_at_ms: 8, length: 9, ..result.clone() };
    let mut session =
        SessionRow { seq: 5, issued_at_ms: 6, fingerprint: 4, result, results: vec![inner], account: 10 };
    let head = [&[0, 0, 0, 4][..], &number(5), &number(6), &[0], &number(7)].concat();
    let results = [&[0, 1, 0xe0][..], &number(7), &[0, 0, 0, 1], b"v"].concat();
    let tail = [8, 9, 10].map(number).concat();
    assert_eq!(session.encode(), [&[2][..], &head, &results, &tail].concat());
    session.result.ttl_ms = 11;
    assert_eq!(
        session.encode(),
        [&[3][..], &head, &[0xff; 4], &number(11), &results, &number(0), &tail].concat()
    );
}
