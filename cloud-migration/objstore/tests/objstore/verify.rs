//! Tests verification, download and garbage collection of dumps against the in-memory S3 server.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::fake_s3::{self, FakeS3};
use crate::support::proxy::{self, Fault};
use crate::support::{MODES, Mode, credentials, damaged, job, open, open_url, random_bytes, recorder};
use flotilla_dump::{
    Codec, DumpWriter, FORMAT, FileHeader, MANIFEST_NAME, Manifest, ManifestFile, Position, RowKind, RowRef,
    ShardMetadata, Sums,
};
use flotilla_objstore::{DumpItem, ObjstoreError, Target, UploadLimits, Uploader, VerifyDepth, WriteMode};
use tokio_util::sync::CancellationToken;

const SHARDS: u32 = 3;

fn key(shard: u32) -> String {
    format!("m1-a1/g1/s{shard:05}-0000.kvd")
}

/// Returns the dump file of `shard` and its manifest entry.
fn dump_file(shard: u32) -> (Vec<u8>, ManifestFile) {
    dump_file_of_migration(shard, 1)
}

fn dump_file_of_migration(shard: u32, migration: u64) -> (Vec<u8>, ManifestFile) {
    let header = FileHeader {
        format: FORMAT,
        cluster: "c1".to_owned(),
        migration,
        gid: 1,
        shard,
        shards: SHARDS,
        config: 4,
        start: Position::START,
        end: None,
        codec: Codec::Zstd,
        block_bytes: 20_000,
        facts: ShardMetadata::default(),
    };
    let mut writer = DumpWriter::new(Vec::new(), key(shard), header).unwrap();
    for number in 0..3_000_u32 {
        let name = format!("shard {shard} key {number:06}");
        let value = random_bytes(60);
        let row = RowRef {
            kind: RowKind::Data,
            key: name.as_bytes(),
            version: number.into(),
            expires_at_ms: 0,
            value_type: flotilla_dump::ValueType::String,
            value: &value,
        };
        writer.push(row).unwrap();
    }
    let (bytes, summary) = writer.finish().unwrap();
    let listed = ManifestFile {
        key: key(shard),
        gid: 1,
        shard,
        start: Position::START,
        end: None,
        length: summary.length,
        blake3: summary.blake3,
        etag: String::new(),
        raw_bytes: summary.raw_bytes,
        sums: summary.sums,
    };
    (bytes, listed)
}

/// Uploads a complete dump and seals it (makes it read-only at a migration store).
pub async fn upload_dump(target: &Target) -> Manifest {
    let dir = tempfile::tempdir().unwrap();
    let uploader = Uploader::new(target.clone(), UploadLimits::default());
    let mut files = Vec::new();
    for shard in 0..SHARDS {
        let (bytes, mut listed) = dump_file(shard);
        let job = job(dir.path(), &listed.key, &bytes);
        listed.etag = uploader.upload(&job, recorder(), &CancellationToken::new()).await.unwrap().etag;
        files.push(listed);
    }
    let mut sums = Sums::default();
    files.iter().for_each(|file| sums.add(&file.sums));
    let manifest = Manifest {
        format: FORMAT,
        cluster: "c1".to_owned(),
        migration: 1,
        attempt: 1,
        shards: SHARDS,
        config: 4,
        frozen_at_ms: 1_000,
        bytes: files.iter().map(|file| file.length).sum(),
        raw_bytes: files.iter().map(|file| file.raw_bytes).sum(),
        sums,
        files,
        access: None,
    };
    target.put_plan("m1-a1", b"{}").await.unwrap();
    target.put_manifest(&manifest.to_json()).await.unwrap();
    target.seal().await.unwrap();
    manifest
}

async fn bucket_with_dump() -> (FakeS3, Target, Manifest) {
    let fake = fake_s3::start().await;
    let target = open(Mode::Bucket, &fake.endpoint).await;
    let manifest = upload_dump(&target).await;
    (fake, target, manifest)
}

/// Modifies a stored object without updating its ETag, like silent disk corruption.
fn corrupt_object(fake: &FakeS3, key: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let mut store = fake.store.lock();
    let found = store.objects.iter_mut().find(|(name, _)| name.ends_with(key)).expect("the object exists");
    let mut bytes = found.1.bytes.to_vec();
    change(&mut bytes);
    found.1.bytes = bytes.into();
}

#[tokio::test(flavor = "multi_thread")]
async fn intact_dump_verifies() {
    for mode in MODES {
        let fake = fake_s3::start().await;
        let target = open(mode, &fake.endpoint).await;
        assert_eq!(
            target.verify(VerifyDepth::Shallow, |_| {}).await.unwrap_err().code(),
            "object_missing",
            "{mode:?}"
        );
        target.check_writable().await.unwrap();
        let manifest = upload_dump(&target).await;
        let verified_bytes = Cell::new(0);
        for depth in [VerifyDepth::Shallow, VerifyDepth::Deep] {
            let verified =
                target.verify(depth, |bytes| verified_bytes.update(|sum| sum + bytes)).await.unwrap();
            assert!(verified.damaged.is_empty(), "{mode:?}: {:?}", verified.damaged);
            assert_eq!(verified.manifest, manifest);
            assert_eq!(verified.sums, (depth == VerifyDepth::Deep).then_some(manifest.sums));
        }
        assert_eq!(verified_bytes.get(), manifest.sums.data.bytes, "{mode:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corruption_is_detected_and_names_the_file() {
    type Change = fn(&mut Vec<u8>);
    let flip: Change = |bytes| {
        let at = bytes.len() / 2;
        bytes[at] ^= 1
    };
    let cut: Change = |bytes| bytes.truncate(bytes.len() - 1);
    let swap: Change = |bytes| *bytes = dump_file(0).0;
    // Each case has a name, the corruption, and whether a shallow verification detects it.
    for (case, change, shallow) in
        [("flipped", flip, false), ("cut", cut, true), ("another file", swap, true)]
    {
        let (fake, target, _) = bucket_with_dump().await;
        corrupt_object(&fake, &key(1), change);
        if case == "another file" {
            corrupt_object(&fake, &key(1), |bytes| bytes.extend_from_slice(b"longer"));
        }
        let found = damaged(&target, VerifyDepth::Shallow).await;
        assert_eq!(found.len(), usize::from(shallow), "{case}: {found:?}");
        let found = damaged(&target, VerifyDepth::Deep).await;
        let [(file, error)] = &found[..] else { panic!("{case}: {found:?}") };
        assert_eq!(*file, key(1));
        assert_eq!((error.code(), error.is_retryable()), ("dump_damaged", false), "{case}: {error}");
        assert!(error.to_string().contains(&key(1)), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_or_swapped_file_is_reported() {
    let (fake, target, manifest) = bucket_with_dump().await;
    fake.store.lock().objects.retain(|name, _| !name.ends_with(&key(2)));
    // Replace shard 1's file with shard 0's, keeping the expected ETag and size.
    let other = dump_file(0).0;
    let length = manifest.files[1].length as usize;
    corrupt_object(&fake, &key(1), |bytes| {
        *bytes = other;
        bytes.resize(length, 0)
    });
    let found = damaged(&target, VerifyDepth::Deep).await;
    let keys: Vec<&str> = found.iter().map(|(key, _)| &key[..]).collect();
    assert_eq!(keys, [key(1), key(2)], "{found:?}");
}

/// The files are valid in themselves but are not the ones that the manifest lists.
#[tokio::test(flavor = "multi_thread")]
async fn valid_file_under_wrong_key_is_detected() {
    let (fake, target, manifest) = bucket_with_dump().await;
    // Same shard and size, but a different cloud migration id in the header: only the digest check detects
    // this.
    let other = dump_file_of_migration(1, 2).0;
    assert_eq!(other.len() as u64, manifest.files[1].length);
    corrupt_object(&fake, &key(1), |bytes| *bytes = other);
    // Shard 0's file as shard 2, with a manifest entry forged to match: only the header check detects this.
    let copy = manifest.files[0].clone();
    let mut files = manifest.files.clone();
    files[2] = ManifestFile { key: key(2), shard: 2, ..copy };
    let mut sums = Sums::default();
    files.iter().for_each(|file| sums.add(&file.sums));
    let bytes = files.iter().map(|file| file.length).sum();
    let forged = Manifest { files, sums, bytes, ..manifest }.to_json();
    corrupt_object(&fake, &key(2), |bytes| *bytes = dump_file(0).0);
    corrupt_object(&fake, MANIFEST_NAME, |bytes| *bytes = forged);
    let found = damaged(&target, VerifyDepth::Deep).await;
    let [(first, digest), (second, header)] = &found[..] else { panic!("{found:?}") };
    assert_eq!((first, second), (&key(1), &key(2)));
    assert!(
        digest.to_string().contains("digest") && header.to_string().contains("header"),
        "{digest}; {header}"
    );
    assert_eq!((digest.code(), header.code()), ("dump_damaged", "dump_damaged"));
}

/// Copying a dump with other tools can change its ETags. The content then decides.
#[tokio::test(flavor = "multi_thread")]
async fn copy_with_different_etags_is_verified_by_its_content() {
    let (fake, target, _) = bucket_with_dump().await;
    let copied =
        fake.store.lock().objects.iter_mut().find(|(name, _)| name.ends_with(&key(1))).map(|(_, object)| {
            object.etag = "0123-2".to_owned();
        });
    assert!(copied.is_some());
    assert_eq!(damaged(&target, VerifyDepth::Shallow).await.len(), 0);
    assert_eq!(damaged(&target, VerifyDepth::Deep).await.len(), 0);
    corrupt_object(&fake, &key(1), |bytes| bytes[100] ^= 1);
    assert_eq!(damaged(&target, VerifyDepth::Shallow).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_corrupt_or_forged_manifest_is_rejected() {
    let (fake, target, manifest) = bucket_with_dump().await;
    let json = String::from_utf8(manifest.to_json()).unwrap();
    let forged = Manifest { files: manifest.files[1..].to_vec(), ..manifest.clone() };
    let mut outside = manifest.clone();
    outside.files[0].key = "../other".to_owned();
    let mut overflowing = manifest.clone();
    overflowing.files.iter_mut().for_each(|file| file.sums.data.rows = 1 << 63);
    let cases = [
        (json.replacen("\"format\":2", "\"format\":9,\"new\":[]", 1), "dump_newer"),
        (json[..json.len() - 9].to_owned(), "manifest_damaged"),
        (String::from_utf8(forged.to_json()).unwrap(), "manifest_damaged"),
        (String::from_utf8(outside.to_json()).unwrap(), "manifest_damaged"),
        (String::from_utf8(overflowing.to_json()).unwrap(), "manifest_damaged"),
    ];
    for (text, code) in cases {
        corrupt_object(&fake, MANIFEST_NAME, |bytes| *bytes = text.clone().into_bytes());
        let error = target.verify(VerifyDepth::Deep, |_| {}).await.unwrap_err();
        assert_eq!((error.code(), error.is_retryable()), (code, false), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_download_resumes_at_offset() {
    for mode in MODES {
        let fake = fake_s3::start().await;
        let proxy = proxy::start(&fake.endpoint, |_| Fault::Pass).await;
        let target = open(mode, &proxy.endpoint).await;
        let manifest = upload_dump(&target).await;
        // Truncate the first two responses for each file halfway through.
        let hits = std::sync::Mutex::new(std::collections::BTreeMap::<String, u32>::new());
        proxy.set_plan(move |request| {
            let is_file = request.method == "GET" && request.path.ends_with(".kvd");
            let mut hits = hits.lock().unwrap();
            let count = hits.entry(request.path.clone()).or_default();
            *count += u32::from(is_file);
            if is_file && *count <= 2 { Fault::TruncateReply } else { Fault::Pass }
        });
        let verified = target.verify(VerifyDepth::Deep, |_| {}).await.unwrap();
        assert!(
            verified.damaged.is_empty() && proxy.faults_injected() == 6,
            "{mode:?}: {} {:?}",
            proxy.faults_injected(),
            verified.damaged
        );
        let mut stream = target.read_file(&manifest.files[0]);
        let mut sums = Sums::default();
        let mut saw_end = false;
        while let Some(chunk) = stream.next().await.unwrap() {
            match chunk {
                DumpItem::Header(header) => assert_eq!((header.shard, header.cluster), (0, "c1".to_owned())),
                DumpItem::Rows(block) => block.rows.iter().for_each(|row| sums.add_row(row.as_ref())),
                DumpItem::End(_) => saw_end = true,
            }
        }
        assert!(saw_end && sums == manifest.files[0].sums, "{mode:?}");
        proxy.set_plan(|request| {
            if request.path.ends_with(".kvd") { Fault::Status(503, "SlowDown") } else { Fault::Pass }
        });
        let mut stream = target.read_file(&manifest.files[0]);
        let error = stream.next().await.unwrap_err();
        assert_eq!((error.code(), error.is_retryable()), ("target_busy", true), "{mode:?}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_bucket_is_reported_before_any_write() {
    let fake = fake_s3::start().await;
    let target = open_url("s3://mistyped/p", &credentials(&fake.endpoint));
    let error = target.check_writable().await.unwrap_err();
    assert_eq!((error.code(), error.is_retryable()), ("target_no_bucket", false), "{error}");
    assert!(fake.log.lock().iter().all(|line| !line.starts_with("PUT")));
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_deletes_only_orphans() {
    let fake = fake_s3::start().await;
    let target = open(Mode::Bucket, &fake.endpoint).await;
    for key in [
        "m1-a0/g1/s00000-0000.kvd",
        "m1-a1/g1/left.kvd",
        "m9-a1/plan.json",
        "notes.txt",
        "holiday/m1-a1.jpg",
        "m2-a3-photos/cat.jpg",
    ] {
        target.put(key, "x".into(), WriteMode::Overwrite).await.unwrap();
    }
    upload_dump(&target).await;
    target.bucket().unwrap().create_upload("m1-a0/g1/s00001-0000.kvd", 3).await.unwrap();
    target.bucket().unwrap().create_upload("m9-a1/g1/s00001-0000.kvd", 3).await.unwrap();
    let active = BTreeSet::from(["m9-a1".to_owned()]);
    let orphans = target.find_orphans(&active).await.unwrap();
    let found: Vec<&str> = orphans.objects.iter().map(|object| &object.key[..]).collect();
    assert_eq!(found, ["m1-a0/g1/s00000-0000.kvd", "m1-a1/g1/left.kvd"]);
    assert_eq!(
        orphans.uploads.iter().map(|upload| &upload.key[..]).collect::<Vec<_>>(),
        ["m1-a0/g1/s00001-0000.kvd"]
    );
    target.delete_orphans(&orphans).await.unwrap();
    assert_eq!(target.find_orphans(&active).await.unwrap(), flotilla_objstore::Orphans::default());
    assert!(damaged(&target, VerifyDepth::Deep).await.is_empty());
    assert_eq!(fake.store.lock().uploads.len(), 1, "the active migration's upload must be kept");
    corrupt_object(&fake, MANIFEST_NAME, |bytes| bytes.truncate(10));
    assert!(
        matches!(target.find_orphans(&active).await, Err(ObjstoreError::Manifest(_))),
        "GC must fail if the manifest is corrupt"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_spares_uploads_with_parts_under_manifest_keys() {
    let (_, target, _) = bucket_with_dump().await;
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    for key in [&key(0), "m1-a1/g1/left.kvd"] {
        let upload = target.bucket().unwrap().create_upload(key, 1).await.unwrap();
        let url = target.bucket().unwrap().presign_part(key, &upload, 1).await.unwrap();
        let request = client.put(url).header("content-md5", "9Mk4XxkC9zNLALm07NFk3g==").body("part");
        request.send().await.unwrap().error_for_status().unwrap();
    }
    target.bucket().unwrap().create_upload(&key(1), 1).await.unwrap();
    assert_eq!(target.abort_empty_uploads("m1-a1").await.unwrap(), 1);
    target.bucket().unwrap().create_upload(&key(2), 1).await.unwrap();
    let orphans = target.find_orphans(&BTreeSet::new()).await.unwrap();
    assert_eq!((orphans.uploads.len(), orphans.skipped.len()), (2, 1), "{orphans:?}");
    target.delete_orphans(&orphans).await.unwrap();
    let remaining = target.list_uploads("").await.unwrap();
    assert_eq!(remaining.into_iter().map(|upload| upload.key).collect::<Vec<_>>(), [key(0)]);
}

/// A cloud migration can be cancelled after it wrote the manifest but before it is marked as done.
#[tokio::test(flavor = "multi_thread")]
async fn delete_objects_removes_only_its_own_manifest() {
    let (_, target, _) = bucket_with_dump().await;
    target.put("m2-a1/g1/s00000-0000.kvd", "x".into(), WriteMode::Overwrite).await.unwrap();
    assert_eq!(target.delete_objects("m2-a1").await.unwrap(), 1);
    assert!(
        damaged(&target, VerifyDepth::Shallow).await.is_empty(),
        "the dump of migration 1 must stay intact"
    );
    assert_eq!(target.delete_objects("m1-a1").await.unwrap(), u64::from(SHARDS) + 1);
    assert!(!target.has_manifest().await.unwrap(), "the manifest still references deleted objects");
    upload_dump(&target).await;
}

/// A cloud migration can be cancelled just after its store migration was sealed. Cleanup then aborts leftover
/// uploads but keeps the dump.
#[tokio::test(flavor = "multi_thread")]
async fn sealed_dump_is_not_deleted() {
    let fake = fake_s3::start().await;
    let target = open(Mode::Store, &fake.endpoint).await;
    target.bucket().unwrap().create_upload("m1-a1/g1/left.kvd", 1).await.unwrap();
    upload_dump(&target).await;
    assert_eq!(target.abort_uploads("m1-a1", &[]).await.unwrap(), 1);
    assert_eq!(target.delete_objects("m1-a1").await.unwrap(), 0);
    assert!(damaged(&target, VerifyDepth::Deep).await.is_empty());
}

/// The endpoint is supplied by the user and is untrusted, so the size of its responses must be bounded.
#[tokio::test]
async fn oversized_response_is_rejected() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let oversized_responder = axum::Router::new().fallback(|| async { " ".repeat(9 * crate::support::MIB) });
    tokio::spawn(async move { axum::serve(listener, oversized_responder).await.unwrap() });
    let target = crate::support::open_bucket(&endpoint, "p", crate::support::fast_retries());
    let error = target.list_objects("").await.unwrap_err();
    assert!(error.to_string().contains("longer than"), "{error}");
}

/// Callers pass these futures to `tokio::spawn`, which requires `Send`.
#[tokio::test]
async fn futures_are_send() {
    fn is_send<T: Send>(_: T) {}
    let fake = fake_s3::start().await;
    let target = open(Mode::Bucket, &fake.endpoint).await;
    let uploader = Uploader::new(target.clone(), UploadLimits::default());
    let (bytes, listed) = dump_file(0);
    let job = job(tempfile::tempdir().unwrap().path(), "x", &bytes);
    let active = BTreeSet::new();
    let orphans = flotilla_objstore::Orphans::default();
    let cancel = CancellationToken::new();
    is_send(uploader.upload(&job, recorder(), &cancel));
    is_send(target.verify(VerifyDepth::Deep, |_| {}));
    is_send(target.find_orphans(&active));
    is_send(target.delete_orphans(&orphans));
    is_send(target.abort_uploads("x", &[]));
    is_send(target.delete_objects("x"));
    is_send(target.check_writable());
    is_send(target.put_manifest(b""));
    is_send(target.register());
    is_send(target.seal());
    is_send(target.read_file(&listed));
    tokio::time::sleep(Duration::from_millis(1)).await;
}
