//! Tests finding, verifying and pruning the points of a continuous backup.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use flotilla_dump::{Base, IncrementObject, Manifest, Point, ShardMetadata, ShardRows};
use flotilla_objstore::{ChainReport, ObjstoreError, Target, VerifyDepth};

/// A directory with chains, in which point N of chain C has the time `100_000 * C + 10 * N`.
pub struct Backup {
    dir: tempfile::TempDir,
    pub target: Target,
}

fn object() -> (IncrementObject, Vec<u8>) {
    IncrementObject::encode(vec![ShardRows { shard: 0, rows: vec![Default::default()] }]).unwrap()
}

fn point(chain: u64, number: u64) -> Point {
    Point {
        cluster: "ours".to_owned(),
        chain,
        number,
        time_ms: 100_000 * chain + 10 * number,
        previous_ms: 100_000 * chain + 10 * number - 10,
        shards: vec![ShardMetadata::default()],
        objects: vec![object().0],
        ..Point::default()
    }
}

impl Backup {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { target: crate::directory::open(dir.path()), dir }
    }

    fn path(&self, key: &str) -> PathBuf {
        self.dir.path().join(key)
    }

    pub fn write(&self, key: &str, bytes: &[u8]) {
        fs::create_dir_all(self.path(key).parent().unwrap()).unwrap();
        fs::write(self.path(key), bytes).unwrap();
    }

    /// Writes a chain with a base after each point in `bases`, whose number is also the base's job id.
    pub fn add_chain(&self, chain: u64, numbers: RangeInclusive<u64>, bases: &[u64]) {
        let (object, bytes) = object();
        self.write(&Point::key(chain, 0), &point(chain, 0).to_json());
        for number in numbers {
            self.write(&object.key(chain, number), &bytes);
            self.write(&Point::key(chain, number), &point(chain, number).to_json());
        }
        for &after in bases {
            let first = after + 2;
            let first_ms = point(chain, first).time_ms;
            let base = Base { chain, job: after, name: "dump".to_owned(), after, first, first_ms };
            self.write(&Base::key(chain, after), &base.to_json());
        }
    }

    /// Returns the chain, the base's job and the point for a time.
    async fn find(&self, at_ms: Option<u64>) -> (u64, u64, u64) {
        let (base, point) = self.target.find_point(at_ms).await.unwrap();
        (point.chain, base.job, point.number)
    }

    async fn verify(&self, depth: VerifyDepth) -> ChainReport {
        let mut report = ChainReport::default();
        let bases = self.target.read_bases(&mut report).await.unwrap();
        self.target.verify_points(&bases, depth, &mut report).await.unwrap();
        report
    }

    async fn damaged(&self, depth: VerifyDepth) -> Vec<String> {
        self.verify(depth).await.damaged.into_iter().map(|it| it.0).collect()
    }
}

#[tokio::test]
async fn search_finds_the_last_point_at_or_before_any_time_with_a_base_that_precedes_it() {
    let backup = Backup::new();
    backup.add_chain(1, 1..=40, &[1, 30]);
    backup.add_chain(2, 1..=5, &[0]);
    backup.add_chain(3, 1..=5, &[]);
    for number in 3..=40 {
        let expected = (1, if number < 32 { 1 } else { 30 }, number);
        assert_eq!(backup.find(Some(100_000 + 10 * number)).await, expected);
        assert_eq!(backup.find(Some(100_009 + 10 * number)).await, expected);
    }
    assert_eq!(backup.find(Some(200_019)).await, (1, 30, 40), "chain 2 cannot be restored yet");
    assert_eq!(backup.find(None).await, (2, 0, 5), "chain 3 has no base");
    assert!(matches!(backup.target.find_point(Some(100_029)).await, Err(ObjstoreError::Invalid(_))));
}

#[tokio::test]
async fn search_among_a_million_points_reads_a_few_dozen() {
    let backup = Backup::new();
    // Only the points that the search may read exist.
    for number in (1..=20).map(|power| 1 << power) {
        backup.add_chain(1, number + 1..=number + 1, &[]);
    }
    backup.add_chain(1, 1..=2, &[0]);
    assert_eq!(backup.find(None).await, (1, 0, (1 << 20) + 1));
}

#[tokio::test]
async fn deposed_leader_cannot_replace_a_point() {
    let Backup { target, dir: _dir } = Backup::new();
    assert_eq!(target.next_chain().await.unwrap(), 1);
    target.put_point(&point(1, 0)).await.unwrap();
    target.put_point(&point(1, 0)).await.expect("a retry succeeds");
    let other = target.put_point(&Point { time_ms: 1, ..point(1, 0) }).await;
    assert!(matches!(other, Err(ObjstoreError::Exists { .. })), "{other:?}");
    assert_eq!(target.next_chain().await.unwrap(), 2);
}

#[tokio::test]
async fn verification_names_every_missing_or_changed_object() {
    let backup = Backup::new();
    backup.add_chain(1, 991..=1010, &[990, 1003]);
    assert!(backup.damaged(VerifyDepth::Deep).await.is_empty());
    let (object, bytes) = object();
    let edited = String::from_utf8(point(1, 993).to_json()).unwrap().replace("109930", "109931");
    backup.write(&Point::key(1, 993), edited.as_bytes());
    backup.write(&Point::key(1, 994), &point(1, 995).to_json());
    backup.write(&object.key(1, 1010), &vec![0; bytes.len()]);
    for key in [object.key(1, 991), Point::key(1, 999), Point::key(1, 1006)] {
        fs::remove_file(backup.path(&key)).unwrap();
    }
    let lost = backup.target.find_point(None).await;
    assert!(matches!(lost, Err(ObjstoreError::Chain { .. })), "a gap is not the end: {lost:?}");
    fs::remove_file(backup.path(&Point::key(1, 1007))).unwrap();
    let expected = [991, 993, 994, 999, 1006, 1007, 1010].map(|number| Point::key(1, number));
    assert_eq!(backup.damaged(VerifyDepth::Shallow).await, expected[..6]);
    assert_eq!(backup.damaged(VerifyDepth::Deep).await, expected);
    backup.write(&Point::key(1, 0), b"corrupt");
    assert_eq!(backup.damaged(VerifyDepth::Shallow).await[0], Point::key(1, 0));
}

#[tokio::test]
async fn retention_and_gc_leave_what_any_base_needs() {
    let backup = Backup::new();
    let target = &backup.target;
    backup.add_chain(1, 1..=110, &[]);
    backup.add_chain(2, 998..=1006, &[998, 1001, 1003]);
    backup.add_chain(3, 1..=2, &[]);
    for key in [Point::key(1, 0), Base::key(1, 1), Point::key(1, 3), Point::key(2, 999), Point::key(2, 1007)]
    {
        backup.write(&format!("{key}.0123456789abcdef.partial"), b"");
    }
    let count = async |chain| target.list_objects(&Point::chain_prefix(chain)).await.unwrap().len() / 2;
    assert!(target.find_orphans(&BTreeSet::new()).await.unwrap().objects.is_empty());
    target.expire_base(2, 1001, 1001).await.unwrap();
    target.delete_unused_chains(2..3).await.unwrap();
    assert_eq!(count(1).await, 110, "a chain from before a takeover stays");
    target.delete_unused_chains(0..3).await.unwrap();
    assert_eq!([count(1).await, count(2).await, count(3).await], [0, 5, 2]);
    let partial: Vec<_> = target.list_uploads("").await.unwrap().into_iter().map(|it| it.key).collect();
    assert_eq!(partial, [Point::key(2, 1007)], "only this one may still have a writer");
    assert!(backup.damaged(VerifyDepth::Deep).await.is_empty());
    target.expire_base(2, 1003, 1003).await.unwrap();
    target.delete_unused_chains(0..4).await.unwrap();
    assert_eq!(target.list_objects("").await.unwrap().len(), 1);
    assert_eq!(target.next_chain().await.unwrap(), 4, "no id is used twice");
}

#[tokio::test]
async fn foreign_files_do_not_keep_an_unused_chain() {
    const FILES: usize = 1100;
    let backup = Backup::new();
    backup.add_chain(1, 1..=3, &[]);
    let prefix = Point::segment_prefix(1, 0);
    for number in 0..FILES {
        backup.write(&format!("{prefix}s0-{number}.kvd"), b"");
    }
    backup.target.delete_unused_chains(0..2).await.unwrap();
    assert_eq!(backup.target.list_objects(&prefix).await.unwrap().len(), FILES);
}

#[tokio::test]
async fn run_of_lost_points_is_not_the_end_and_the_point_before_it_can_be_restored() {
    for survivor in [996, 1993] {
        let backup = Backup::new();
        backup.add_chain(1, 991..=992, &[990]);
        backup.write(&object().0.key(1, 993), b"");
        assert_eq!(backup.find(None).await, (1, 990, 992), "point 993 is only being written");
        backup.add_chain(1, survivor..=survivor, &[]);
        let error = backup.target.find_point(None).await.unwrap_err();
        assert!(error.is_corruption() && error.to_string().contains("--at 109920"), "{error}");
        assert_eq!(backup.find(Some(109_920)).await, (1, 990, 992));
    }
}

#[tokio::test]
async fn gap_begins_a_minute_after_a_point_was_due_and_ends_at_the_next_restorable_point() {
    let slow = Point { interval_ms: 600_000, ..point(1, 0) };
    assert_eq!([0, 760_000, 760_001].map(|at_ms| slow.is_stale_at(at_ms)), [false, false, true]);
    let backup = Backup::new();
    backup.add_chain(1, 1..=3, &[0]);
    backup.add_chain(2, 1..=2, &[0]);
    for (last, next_ms) in [(point(1, 2), Some(100_030)), (point(1, 3), Some(200_020)), (point(2, 2), None)] {
        assert_eq!(backup.target.next_point_ms(&last).await.unwrap(), next_ms);
    }
}

#[tokio::test]
async fn intact_point_of_another_backup_is_named() {
    let backup = Backup::new();
    backup.add_chain(1, 1..=2, &[0]);
    let base = backup.target.newest_base().await.unwrap().unwrap();
    backup.target.check_first_point(&base).await.unwrap();
    backup.write(&Point::key(1, 2), &Point { chain: 1, ..point(2, 2) }.to_json());
    assert!(backup.target.check_first_point(&base).await.unwrap_err().is_corruption());
    assert_eq!(backup.damaged(VerifyDepth::Shallow).await, [Point::key(1, 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_of_another_job_or_with_a_misspelled_field_is_refused() {
    let Backup { target, dir: _dir } = Backup::new();
    let manifest = crate::verify::upload_dump(&target).await;
    target.get_base_manifest("20270101T000000Z-m1-a1").await.unwrap();
    assert!(target.get_base_manifest("20270101T000000Z-m11-a1").await.unwrap_err().is_corruption());
    let json = String::from_utf8(manifest.to_json()).unwrap().replacen('{', r#"{"accesr":null,"#, 1);
    assert!(Manifest::from_json(json.as_bytes()).unwrap_err().to_string().contains("accesr"));
}

#[tokio::test]
async fn chain_that_began_while_the_clock_was_behind_does_not_hide_older_chains() {
    let backup = Backup::new();
    backup.add_chain(1, 1..=5, &[0]);
    backup.add_chain(2, 1..=3, &[]);
    backup.write(&Point::key(2, 1), &Point { time_ms: 7, ..point(2, 1) }.to_json());
    let base = Base { chain: 2, job: 9, name: "dump".to_owned(), after: 0, first: 1, first_ms: 7 };
    backup.write(&Base::key(2, 9), &base.to_json());
    for (at_ms, expected) in
        [(7, (2, 9, 1)), (100_040, (1, 0, 4)), (200_020, (2, 9, 2)), (900_000, (2, 9, 3))]
    {
        assert_eq!(backup.find(Some(at_ms)).await, expected);
    }
}

#[tokio::test]
async fn damaged_point_costs_only_the_points_up_to_the_next_base() {
    // The base after point 0 leads to the points from 2 on, and the one after point 9 to those from 11 on.
    for (damaged, is_deleted) in (1..=13).flat_map(|number| [(number, false), (number, true)]) {
        let backup = Backup::new();
        backup.add_chain(1, 1..=14, &[0, 9]);
        let key = Point::key(1, damaged);
        backup.write(&key, &point(1, damaged).to_json()[..100]);
        if is_deleted {
            fs::remove_file(backup.path(&key)).unwrap();
        }
        let intact: Vec<u64> = (2..=14).filter(|it| *it < damaged || (*it >= 11 && damaged <= 9)).collect();
        let report = backup.verify(VerifyDepth::Shallow).await;
        let listed = report.ranges.iter().flat_map(|range| range.bases[0].first..=range.last.number);
        assert_eq!(listed.collect::<Vec<_>>(), intact, "point {damaged}");
        assert_eq!(backup.damaged(VerifyDepth::Shallow).await, [key]);
        for (number, later_ms) in (2..=14).flat_map(|number| [(number, 0), (number, 9)]) {
            // The search may find a point beyond the damage. The restore then fails when it reads that far.
            match backup.target.find_point(Some(point(1, number).time_ms + later_ms)).await {
                Ok((_, found)) => assert_eq!(found.number, number, "point {damaged}"),
                Err(error) => assert!(!intact.contains(&number), "point {number}: {error}"),
            }
        }
        assert!(backup.target.find_point(None).await.ok().is_none_or(|found| found.1.number == 14));
    }
}

#[tokio::test]
async fn corrupt_last_point_does_not_pass_for_the_end() {
    let backup = Backup::new();
    backup.add_chain(1, 1..=5, &[0]);
    backup.write(&Point::key(1, 5), b"");
    assert!(backup.target.find_point(None).await.unwrap_err().is_damage());
    assert!(backup.target.newest_point(1, 3).await.unwrap_err().is_damage());
    assert!(backup.target.last_point(1, 3).await.unwrap_err().is_damage());
    assert_eq!(backup.find(Some(100_040)).await, (1, 0, 4));
}

#[tokio::test]
async fn corrupt_base_is_replaced_by_an_older_one_only_within_its_chain() {
    let backup = Backup::new();
    backup.add_chain(1, 1..=5, &[0]);
    backup.add_chain(2, 1..=9, &[0, 5]);
    backup.write(&Base::key(2, 5), b"corrupt");
    assert_eq!(backup.find(None).await, (2, 0, 9));
    backup.write(&Base::key(2, 0), b"corrupt");
    for at_ms in [None, Some(200_030)] {
        assert!(backup.target.find_point(at_ms).await.unwrap_err().is_damage());
    }
    assert_eq!(backup.find(Some(100_030)).await, (1, 0, 3));
    assert_eq!(backup.damaged(VerifyDepth::Shallow).await, [Base::key(2, 0), Base::key(2, 5)]);
    assert_eq!(backup.target.newest_point(2, 3).await.unwrap().number, 9, "this standby needs no base");
    assert!(backup.target.newest_point(1, 5).await.unwrap_err().is_damage());
}
