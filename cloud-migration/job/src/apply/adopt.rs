//! The dump of a migration that failed on its way to the store may outlive it: who tries again sends the same files, and the
//! cluster is not frozen once more.
//!
//! ```text
//!   everything dumped --fail--> error, kept --retry--> the new migration has files, freeze and proofs
//!                                   |
//!                                   `--another one begins, or it is forgotten--> nodes remove the files
//! ```

use crate::apply::{event, finish, save};
use crate::file::{File, Stage};
use crate::options::FreezeUntil;
use crate::record::{Group, Record, Totals};
use crate::refusal::Stop;
use crate::store::JobStore;

/// Failures that say that the dump itself is not, or no longer, what it should be.
const NOT_WHOLE: [&str; 5] = ["dump_differs", "dump_failed", "freeze_broken", "no_space", "pin_lost"];

/// Whether the nodes are to keep the files of a migration that fails now. Not where writes were to wait for the store: whoever
/// wanted that would miss what is written from here on.
pub(super) fn is_worth_keeping(record: &Record) -> bool {
    let options = record.options.clone().unwrap_or_default();
    let early = matches!(options.freeze_until(), FreezeUntil::Pinned | FreezeUntil::Dumped);
    let whole = |group: &Group| group.proven && group.planned_all && group.dumped >= group.planned;
    let sound = record.error.as_ref().is_none_or(|error| !NOT_WHOLE.contains(&error.code.as_str()));
    options.keep_files && early && sound && !record.groups.is_empty() && record.groups.iter().all(whole)
}

/// The files of a dump, as dumped and nowhere yet.
pub(super) fn files(store: &impl JobStore, old: &Record) -> Result<Vec<File>, Stop> {
    let mut files = Vec::new();
    for index in 0..old.totals().files {
        let file = store.file(old.id, index)?.into_iter();
        files.extend(file.map(|file| File { upload: None, etag: String::new(), ..file }));
    }
    Ok(files)
}

/// The new migration goes on with the old one's dump, as far as that came: it passes through setup and dump, where nothing is left
/// to do. Objects are sent anew, under keys of its own.
pub(super) fn take_over(
    store: &mut impl JobStore,
    record: &mut Record,
    old: &Record,
    files: Vec<File>,
    now_ms: u64,
) {
    record.dump_of = old.dump_id();
    (record.freeze, record.plan_digest) = (old.freeze, old.plan_digest);
    record.groups = old.groups.iter().map(|group| Group { done: 0, ..group.clone() }).collect();
    record.totals = Some(Totals { files_done: 0, bytes_uploaded: 0, ..old.totals() });
    let folder = record.folder();
    for mut file in files {
        file.set_stage(Stage::Dumped);
        file.key = File::key_of(&folder, file.gid, file.shard, file.piece);
        store.put_file(record.id, file);
    }
    event(record, now_ms, format!("goes on with the files of migration {}", old.id));
    // Without anything to tidy up: the files are another one's.
    if let Some(old) = store.records().get(&old.id).cloned() {
        save(store, Record { kept: false, ..old }, now_ms);
    }
}

/// Nobody will ask for any dump that is kept: nodes remove the files.
pub(super) fn let_go(store: &mut impl JobStore, now_ms: u64) {
    let kept: Vec<Record> = store.records().values().filter(|record| record.kept).cloned().collect();
    for mut record in kept {
        record.kept = false;
        finish::tidy_local(&mut record);
        save(store, record, now_ms);
    }
}
