//! Runs the fuzz targets without a fuzzer, on each corpus file and on deterministic mutations of it.
//! `make fuzz` searches for new inputs. Add any that finds a bug to `tests/fuzz/corpus`.
//!
//! The targets that are private to `raft-store` are replayed by the tests of that crate.

use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::{fs, iter};

use flotilla_fuzz as fuzz;
use flotilla_test_support::rpc_methods;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// The limit on the total size of the corpus, which is checked into the repository.
const CORPUS_BYTES_MAX: u64 = 200 * 1024;

fn corpus_dir() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR");
    package.map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from).join("corpus")
}

fn list_dir(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("read a directory entry").path()).collect();
    paths.sort();
    paths
}

/// Applies one to three random edits: a byte insertion, a truncation, a repeated suffix or a bit flip.
fn mutate(input: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut output = input.to_vec();
    for _ in 0..rng.random_range(1..4) {
        let at = rng.random_range(0..=output.len());
        match rng.random_range(0..4) {
            0 => output.insert(at, rng.random()),
            1 => output.truncate(at.max(output.len() / 2)),
            2 => output.extend_from_within(at..),
            _ => output.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << rng.random_range(0..8)),
        }
    }
    output
}

fn replay(name: &str, target: fn(&[u8]), mutations: usize) {
    let paths = list_dir(&corpus_dir().join(name));
    assert!(!paths.is_empty(), "the corpus of {name} is empty");
    for path in paths {
        let input = fs::read(&path).expect("read a corpus file");
        let mut rng = StdRng::seed_from_u64(input.len() as u64);
        let mutated_inputs = iter::repeat_with(|| mutate(&input, &mut rng)).take(mutations);
        for candidate in iter::once(input.clone()).chain(mutated_inputs) {
            if catch_unwind(|| target(&candidate)).is_err() {
                panic!(
                    "{name} failed on an input derived from {}: {}",
                    path.display(),
                    candidate.escape_ascii()
                );
            }
        }
    }
}

#[test]
fn wire_corpus_replays() {
    replay("wire", fuzz::wire::run, 100);
}

#[test]
fn wire_target_covers_every_rpc_message() {
    // A type's name is the path of its definition, not that of its re-export.
    let exported = |name: &str| match name.strip_prefix("flotilla_messages::generated::") {
        Some(path) => format!("flotilla_proto::{}", path.replace("::v1", "_v1")),
        None => name.to_owned(),
    };
    let names: Vec<String> = fuzz::wire::MESSAGES.iter().map(|kind| exported((kind.name)())).collect();
    let expected = rpc_methods::methods().into_iter().flat_map(|method| method.messages);
    let missing: Vec<String> =
        expected.filter(|message| !names.contains(&format!("flotilla_proto::{message}"))).collect();
    assert!(missing.is_empty(), "tests/fuzz/src/wire.rs lacks {missing:?}");
}

#[test]
fn wire_inputs_select_the_message_that_their_extension_names() {
    for path in list_dir(&corpus_dir().join("wire")) {
        let Some(expected) = path.extension() else { continue };
        let index = fs::read(&path).expect("read a corpus file")[0];
        let name = (fuzz::wire::MESSAGES[usize::from(index)].name)();
        assert_eq!(name.rsplit("::").next(), expected.to_str(), "only append to `wire::MESSAGES`");
    }
}

#[test]
fn rows_corpus_replays() {
    replay("rows", fuzz::rows::run, 100);
}

#[test]
fn cursor_corpus_replays() {
    replay("cursor", fuzz::cursor::run, 100);
}

#[test]
fn redis_corpus_replays() {
    replay("redis", fuzz::redis::run, 1000);
}

#[test]
fn keyspace_corpus_replays() {
    replay("keyspace", fuzz::keyspace::run, 300);
}

#[test]
fn etcd_json_corpus_replays() {
    replay("etcd-json", fuzz::etcd_json::run, 100);
}

#[test]
fn settings_corpus_replays() {
    replay("settings", fuzz::settings::run, 100);
}

#[test]
fn text_corpus_replays() {
    replay("text", fuzz::text::run, 100);
}

#[test]
fn history_corpus_replays() {
    replay("history", fuzz::history::run, 100);
}

#[test]
fn kv_corpus_replays() {
    replay("kv", fuzz::kv::run, 3);
}

#[test]
fn schedule_corpus_replays() {
    replay("schedule", fuzz::schedule::run, 3);
}

#[test]
fn ctrler_corpus_replays() {
    replay("ctrler", fuzz::ctrler::run, 3);
}

#[test]
fn dump_of_format_1_is_still_readable() {
    let input = fs::read(corpus_dir().join("dump/format-1")).expect("read a corpus file");
    let mut reader = flotilla_dump::DumpReader::new(&input[1..], "old").expect("a valid header");
    assert_eq!(reader.header().format, 1);
    assert_eq!(iter::from_fn(|| reader.next_block().expect("a valid block")).count(), 2);
}

#[test]
fn dump_corpus_replays() {
    replay("dump", fuzz::dump::run, 100);
}

#[test]
fn topology_corpus_replays() {
    replay("topology", fuzz::topology::run, 100);
}

#[test]
fn import_corpus_replays() {
    replay("import", fuzz::import::run, 100);
}

#[test]
fn cjson_corpus_replays() {
    replay("cjson", fuzz::cjson::run, 100);
}

#[test]
fn credentials_corpus_replays() {
    replay("credentials", fuzz::credentials::run, 100);
}

#[test]
fn grpc_corpus_replays() {
    replay("grpc", fuzz::grpc::run, 100);
}

#[test]
fn objstore_corpus_replays() {
    replay("objstore", fuzz::objstore::run, 100);
}

#[test]
fn redis_reply_corpus_replays() {
    replay("redis-reply", fuzz::redis_reply::run, 100);
}

#[test]
#[should_panic(expected = "wire failed on an input derived from")]
fn failing_target_is_reported_with_its_input() {
    replay("wire", |_| panic!("an injected failure"), 0);
}

#[test]
fn corpus_fits_size_limit() {
    let inputs = list_dir(&corpus_dir()).into_iter().flat_map(|dir| list_dir(&dir));
    let bytes: u64 = inputs.map(|path| path.metadata().expect("stat a corpus file").len()).sum();
    assert!(
        bytes <= CORPUS_BYTES_MAX,
        "the corpus has {bytes} bytes, the limit is {CORPUS_BYTES_MAX}: minimise it"
    );
}
