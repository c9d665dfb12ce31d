//! Helpers that dump a frozen test cluster into memory.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use flotilla_cloud_migration::command::FilePlan;
use flotilla_cloud_migration::file::{DumpFile, FileMeta};
use flotilla_cloud_migration::job::Job;
use flotilla_dump::{DumpReader, RowKind};
use flotilla_types::GroupId;
use tokio_util::sync::CancellationToken;

use super::cluster::TestCluster;

/// The files of a dump by object key: the contents of each, and its entry in the job.
pub type Dump = BTreeMap<String, (Vec<u8>, DumpFile)>;

pub fn planned_files(job: &Job, gid: GroupId, planned_files: Vec<FilePlan>) -> Vec<DumpFile> {
    let file = |(index, planned): (usize, FilePlan)| DumpFile {
        index: u32::try_from(gid.get() * 1000).expect("fits in a u32")
            + u32::try_from(index).expect("fits in a u32"),
        gid: gid.get(),
        shard: planned.shard,
        file_number: planned.file_number,
        begin: planned.begin,
        end: planned.end,
        planned_bytes: planned.bytes,
        key: format!("m{}/g{gid}/s{}-{}.kvd", job.id, planned.shard, planned.file_number),
        ..DumpFile::default()
    };
    planned_files.into_iter().enumerate().map(file).collect()
}

/// Dumps every group on `node`, and reads the files into memory.
pub async fn dump_on_node(cluster: &TestCluster, node: usize, job: &Job) -> Dump {
    let staging = cluster.staging(node);
    let stop = CancellationToken::new();
    let dumper = cluster.dumper(node);
    let mut all = BTreeMap::new();
    for gid in &cluster.groups {
        let plan = dumper.plan_files(job, *gid, &stop).await.expect("plan the files");
        for file in planned_files(job, *gid, plan) {
            let dumped = dumper.dump_file(job, &file, None, &stop).await.expect("dump the file");
            let path = staging.path(job.id, file.index);
            let mode = fs::metadata(&path).expect("the file exists").permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "only the owner may access a dump file");
            let bytes = fs::read(path).expect("read the file");
            all.insert(
                file.key.clone(),
                (bytes, DumpFile { meta: Some(dumped), etag: "\"x\"".to_owned(), ..file }),
            );
        }
    }
    all
}

pub fn keys_in(files: &Dump) -> BTreeMap<String, Vec<u8>> {
    let mut keys = BTreeMap::new();
    for (name, (bytes, file)) in files {
        assert_eq!(bytes.len() as u64, file.meta.as_ref().map_or(0, |dumped: &FileMeta| dumped.length));
        let mut reader = DumpReader::new(&bytes[..], name.clone()).expect("a dump file");
        while let Some(block) = reader.next_block().expect("a valid block") {
            for row in block.rows.into_iter().filter(|row| row.kind == RowKind::Data) {
                let key = String::from_utf8(row.key.to_vec()).expect("the test's keys are text");
                assert!(keys.insert(key, row.value.to_vec()).is_none(), "a key must appear in only one file");
            }
        }
    }
    keys
}
