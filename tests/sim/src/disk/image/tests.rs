//! Tests of which data survives a power cut.

use super::*;

fn path(text: &str) -> &Path {
    Path::new(text)
}

/// Returns an image whose file `/a` holds a synced "old", an unsynced overwrite "new" and an unsynced append
/// "tail".
fn image() -> (DiskImage, Inode) {
    let mut image = DiskImage::default();
    let file = image.create_file(path("/a")).expect("create");
    image.write(file, 0, b"old").expect("write");
    image.sync_file(file);
    image.sync_dir(ROOT);
    image.write(file, 0, b"new").expect("write");
    image.write(file, 3, b"tail").expect("write");
    (image, file)
}

#[test]
fn corruption_is_reported_until_last_link_is_removed() {
    let (mut image, file) = image();
    assert!(!image.has_corrupt_file());
    image.flip_bit(file, 0);
    image.link(path("/a"), path("/b")).expect("link");
    image.remove_file(path("/a")).expect("remove");
    assert!(image.has_corrupt_file());
    image.remove_file(path("/b")).expect("remove");
    assert!(!image.has_corrupt_file());
}

#[test]
fn power_cut_keeps_synced_data_and_prefix_of_unsynced() {
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in 0..400 {
        let (mut image, file) = image();
        image.power_cut(&Rng::new(seed));
        outcomes.insert(image.bytes(file).to_vec());
    }
    for intact in [&b"old"[..], b"new", b"newtail"] {
        assert!(outcomes.contains(intact), "{intact:?}");
    }
    let torn = |bytes: &Vec<u8>| ![&b"old"[..], b"new", b"newtail"].contains(&&bytes[..]);
    assert!(outcomes.iter().any(torn), "some writes are torn");
    let reordered = |bytes: &Vec<u8>| bytes.starts_with(b"old") && bytes.len() > 3;
    assert!(
        !outcomes.iter().any(reordered),
        "a write survived although an earlier one was lost: {outcomes:?}"
    );
}

#[test]
fn synced_file_can_be_lost_without_directory_sync() {
    let survivors = (0..100).filter(|seed| {
        let mut image = DiskImage::default();
        let file = image.create_file(path("/new")).expect("create");
        image.write(file, 0, b"bytes").expect("write");
        image.sync_file(file);
        image.power_cut(&Rng::new(*seed));
        image.find_file(path("/new")).is_ok()
    });
    let survivors = survivors.count();
    assert!((1..100).contains(&survivors), "{survivors} of 100");
    let (mut image, _) = image();
    image.rename(path("/a"), path("/b")).expect("rename");
    image.sync_dir(ROOT);
    image.power_cut(&Rng::new(1));
    assert!(image.find_file(path("/b")).is_ok() && image.find(path("/a")).is_err());
}

#[test]
fn later_sync_does_not_recover_failed_sync() {
    let (mut image, file) = image();
    image.drop_unsynced(file);
    image.sync_file(file);
    assert_eq!(image.bytes(file), b"newtail");
    image.power_cut(&Rng::new(1));
    assert_eq!(image.bytes(file), b"old");
}

#[test]
fn hard_link_survives_directory_removal() {
    let mut image = DiskImage::default();
    image.create_dir_all(path("/x/y")).expect("create");
    image.create_file(path("/x/y/file")).expect("create");
    image.link(path("/x/y/file"), path("/x/other")).expect("link");
    assert!(image.create_dir(path("/x")).is_err());
    image.remove_dir_all(path("/x/y")).expect("remove");
    assert!(image.find(path("/x/y")).is_err() && image.find_file(path("/x/other")).is_ok());
    assert_eq!(image.all_files().len(), 1);
}
