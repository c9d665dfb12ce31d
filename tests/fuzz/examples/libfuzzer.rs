//! The libFuzzer entry point, which `scripts/fuzz.sh` builds and runs. `FUZZ_TARGET` names the target.
//!
//! It is an example because cargo builds examples with the same dependency features as tests, so the
//! dependencies that `make test` compiled are reused.

#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<fn(&[u8])> =
    LazyLock::new(|| match std::env::var("FUZZ_TARGET").unwrap_or_default().as_str() {
        "cjson" => flotilla_fuzz::cjson::run,
        "credentials" => flotilla_fuzz::credentials::run,
        "ctrler" => flotilla_fuzz::ctrler::run,
        "cursor" => flotilla_fuzz::cursor::run,
        "dump" => flotilla_fuzz::dump::run,
        "etcd-json" => flotilla_fuzz::etcd_json::run,
        "grpc" => flotilla_fuzz::grpc::run,
        "history" => flotilla_fuzz::history::run,
        "import" => flotilla_fuzz::import::run,
        "keyspace" => flotilla_fuzz::keyspace::run,
        "kv" => flotilla_fuzz::kv::run,
        "log" => flotilla_raft_store::fuzzing::log,
        "objstore" => flotilla_fuzz::objstore::run,
        "raft" => flotilla_raft_store::fuzzing::raft,
        "redis" => flotilla_fuzz::redis::run,
        "redis-reply" => flotilla_fuzz::redis_reply::run,
        "rows" => flotilla_fuzz::rows::run,
        "schedule" => flotilla_fuzz::schedule::run,
        "settings" => flotilla_fuzz::settings::run,
        "snapshot" => flotilla_raft_store::fuzzing::snapshot,
        "text" => flotilla_fuzz::text::run,
        "topology" => flotilla_fuzz::topology::run,
        "wire" => flotilla_fuzz::wire::run,
        name => panic!("FUZZ_TARGET is {name:?}, but must be one of the targets in {}", file!()),
    });

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET(data));
