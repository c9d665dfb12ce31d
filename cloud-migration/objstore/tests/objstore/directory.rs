//! Tests a directory as a target.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use flotilla_objstore::{Location, Target, TargetAddress, UploadLimits, Uploader, VerifyDepth, WriteMode};
use tokio_util::sync::CancellationToken;

use crate::support::{damaged, fast_retries, job, random_bytes, recorder};
use crate::verify::upload_dump;

const KEY: &str = "m1-a1/g1/s00000-0000.kvd";

fn location(path: &Path) -> Location {
    Location { url: TargetAddress::Directory { path: path.to_owned() }.to_string(), ..Location::default() }
}

pub fn open(path: &Path) -> Target {
    Target::open(&location(path), fast_retries()).unwrap()
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// Returns the paths of all files below `dir`, without following symbolic links.
fn files(dir: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| if path.is_dir() && !path.is_symlink() { files(&path) } else { [path].into() })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn dump_in_directory_verifies_and_damage_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new/dürchaus 100% @odd?#");
    let target = open(&path);
    target.check_writable().await.unwrap();
    let manifest = upload_dump(&target).await;
    assert_eq!(files(&path).len(), manifest.files.len() + 2, "only the files, the plan and the manifest");
    let count = async |depth| damaged(&target, depth).await.len();
    assert_eq!((count(VerifyDepth::Shallow).await, count(VerifyDepth::Deep).await), (0, 0));
    assert_eq!(target.check_writable().await.unwrap_err().code(), "target_exists");

    let mut bytes = fs::read(path.join(KEY)).unwrap();
    bytes[500] ^= 1;
    fs::write(path.join(KEY), &bytes).unwrap();
    assert_eq!((count(VerifyDepth::Shallow).await, count(VerifyDepth::Deep).await), (0, 1));
    fs::remove_file(path.join(&manifest.files[1].key)).unwrap();
    assert_eq!((count(VerifyDepth::Shallow).await, count(VerifyDepth::Deep).await), (1, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_reuses_intact_file_and_never_publishes_a_partial_or_corrupt_one() {
    let local = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let target = open(dir.path());
    let content = random_bytes(600_000);
    let job = job(local.path(), KEY, &content);
    let cancel = CancellationToken::new();

    let slow = Uploader::new(target.clone(), UploadLimits { bytes_per_second: 1000, ..Default::default() });
    let events = recorder();
    let interrupt = async {
        while events.sent.load(Ordering::Relaxed) == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        assert_eq!(target.list_uploads("m1-a1/").await.unwrap().len(), 1);
        cancel.cancel();
    };
    let (interrupted, ()) = tokio::join!(slow.upload(&job, events.clone(), &cancel), interrupt);
    assert_eq!(interrupted.unwrap_err().code(), "cancelled");
    assert_eq!(target.head(KEY).await.unwrap(), None);

    let uploader = Uploader::new(target.clone(), UploadLimits::default());
    let cancel = CancellationToken::new();
    let upload = async || uploader.upload(&job, recorder(), &cancel).await;
    fs::write(&job.path, vec![0; content.len()]).unwrap();
    assert_eq!(upload().await.unwrap_err().code(), "local_damaged");
    assert_eq!(target.head(KEY).await.unwrap(), None);

    fs::write(&job.path, &content).unwrap();
    assert_eq!(upload().await.unwrap().reused_bytes, 0);
    assert_eq!(upload().await.unwrap().reused_bytes, job.length);
    fs::write(dir.path().join(KEY), vec![0; content.len()]).unwrap();
    assert_eq!(upload().await.unwrap().reused_bytes, 0, "a damaged copy of the same size is replaced");
    assert!(fs::read(dir.path().join(KEY)).unwrap() == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn cleanup_and_gc_delete_only_files_of_dumps() {
    let dir = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    for name in ["notes.txt", "m1-a1/notes.txt", "m1-a1/g1/a.kvd", "m2-a1/x.0123456789abcdef.partial"] {
        write(&dir.path().join(name), "foreign");
    }
    write(&outside.path().join("s00000-0000.kvd"), "foreign");
    symlink(outside.path(), dir.path().join("m1-a1/g2")).unwrap();
    symlink(outside.path(), dir.path().join("m3-a1")).unwrap();
    let foreign = files(dir.path());
    let target = open(dir.path());
    upload_dump(&target).await;
    write(&dir.path().join("m2-a1/g1/s00001-0000.kvd"), "left by a failed backup");
    write(&dir.path().join("m2-a1/g1/s00002-0000.kvd.0123456789abcdef.partial"), "left by a crash");

    let orphans = target.find_orphans(&BTreeSet::new()).await.unwrap();
    assert_eq!((orphans.objects.len(), orphans.uploads.len()), (1, 1), "{orphans:?}");
    target.delete_orphans(&orphans).await.unwrap();
    assert!(!dir.path().join("m2-a1/g1").exists());
    assert!(damaged(&target, VerifyDepth::Deep).await.is_empty());
    assert_eq!(target.delete_objects("m1-a1").await.unwrap(), 4);
    assert!(target.put_plan("m3-a1", b"{}").await.is_err(), "the write would follow a symbolic link");
    assert_eq!((files(dir.path()), files(outside.path()).len()), (foreign, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_manifest_is_neither_replaced_nor_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = dir.path().join("MANIFEST.json");
    write(&manifest, "foreign");
    let target = open(dir.path());
    assert_eq!(target.put_manifest(b"{}").await.unwrap_err().code(), "target_exists");
    assert_eq!(
        target.put("MANIFEST.json", "{}".into(), WriteMode::CreateOnly).await.unwrap_err().code(),
        "target_exists"
    );
    target.delete_objects("m1-a1").await.unwrap();
    assert_eq!((fs::read_to_string(&manifest).unwrap().as_str(), files(dir.path()).len()), ("foreign", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn restricted_target_cannot_leave_its_roots() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    for name in ["allowed", "allowed-not", "secret"] {
        fs::create_dir(at(name)).unwrap();
    }
    symlink(at("secret"), at("allowed/link")).unwrap();
    let check = async |name: &str| {
        let location = Location { url: format!("file://{}", at(name).display()), ..Location::default() };
        let roots = [at("allowed"), at("unmounted")].into();
        Target::open_within(&location, fast_retries(), roots)?.check_writable().await
    };
    check("allowed/a/b").await.unwrap();
    let escapes =
        ["allowed/../secret", "allowed/link/x", "allowed/x%2F..%2F..%2Fsecret", "allowed/%2e%2e/secret"];
    for name in escapes.into_iter().chain(["secret", "missing", "allowed-not", "unmounted/x"]) {
        assert_eq!(check(name).await.unwrap_err().code(), "target_invalid", "{name}");
    }
    assert!(fs::read_dir(at("secret")).unwrap().next().is_none() && !at("unmounted").exists());
    for url in ["file://relative/x", "file:/x", "file:///", "file:///x?y"] {
        assert!(url.parse::<TargetAddress>().is_err(), "{url}");
    }
}

#[tokio::test]
async fn files_are_private_unless_the_directory_is_setgid() {
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    for (parent, expected) in [(0o777, 0o700), (0o2755, 0o750)] {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(parent)).unwrap();
        fs::create_dir(dir.path().join("default")).unwrap();
        let expected = expected & mode(&dir.path().join("default"));
        let root = dir.path().join("backup");
        open(&root).put(KEY, "x".into(), WriteMode::CreateOnly).await.unwrap();
        let modes: Vec<u32> = root.join(KEY).ancestors().take(5).map(mode).collect();
        assert_eq!(modes, [expected & 0o666, expected, expected, expected, parent & 0o777]);
    }
}
