//! The end-to-end tests that `make test` neither runs nor builds. They follow the rules of the tests in
//! `tests/e2e`, and use its harness.
//!
//! Run them with `cargo test --workspace --test e2e_extended --test cli --test lab`, which also builds the
//! two binaries. Every test must be inside one of the three modules below (`wiki/Testing.md`).

mod full {
    mod authorization;
    mod bench;
    mod dashboard_api;
    mod endpoints;
    mod hostile;
    mod identity;
    mod import_export;
    mod interrupted_moves;
    mod locks;
    mod memory;
    mod migration;
    mod moves;
    mod peer_port;
    mod quorum;
    mod recovery;
    mod relay;
    mod replicas;
    mod scale;
    mod shards;
    mod surroundings;
}

mod interop {
    mod browser;
    mod clock_jump;
    mod etcd;
    mod http_api;
    mod migration;
    mod python;
    mod terminal;
}

mod root {
    mod host;
    mod memory;
    mod package;
}
