//! Tests uploads to the in-memory S3 server through the fault-injecting proxy, for each failure class and
//! both kinds of target.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::support::fake_s3::{self, FakeS3};
use crate::support::proxy::{self, Fault, Proxy};
use crate::support::{
    EventRecorder, MODES, Mode, assert_cancels_at_once, fast_retries, job, limits, open, open_with,
    random_bytes, recorder, upload_and_verify,
};
use flotilla_objstore::{
    FailureClass, ObjstoreError, RequestOptions, ResumeState, UploadJob, UploadLimits, Uploader,
};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

const PART_BYTES: usize = 100_000;

/// An uploader that reaches an empty bucket through a proxy, and a directory for its files.
struct Fixture {
    fake: FakeS3,
    proxy: Proxy,
    uploader: Uploader,
    dir: TempDir,
}

impl Fixture {
    async fn start(mode: Mode, limits: UploadLimits) -> Self {
        let fake = fake_s3::start().await;
        let proxy = proxy::start(&fake.endpoint, |_| Fault::Pass).await;
        let uploader = Uploader::new(open(mode, &proxy.endpoint).await, limits);
        Self { fake, proxy, uploader, dir: tempfile::tempdir().unwrap() }
    }
}

async fn upload_error(uploader: &Uploader, job: &UploadJob) -> ObjstoreError {
    uploader.upload(job, recorder(), &CancellationToken::new()).await.unwrap_err()
}

#[tokio::test]
async fn small_file_is_uploaded_once_in_one_request() {
    for mode in MODES {
        let Fixture { uploader, dir, .. } = Fixture::start(mode, UploadLimits::default()).await;
        for content in [&random_bytes(0)[..], &random_bytes(1), &random_bytes(300_000)] {
            let job = job(dir.path(), &format!("m1-a1/g1/{}.kvd", content.len()), content);
            assert_eq!(upload_and_verify(&uploader, &job, &recorder()).await.reused_bytes, 0);
            let second_events = recorder();
            assert_eq!(
                upload_and_verify(&uploader, &job, &second_events).await.reused_bytes,
                job.length,
                "{mode:?}"
            );
            assert_eq!(second_events.sent.load(Ordering::SeqCst), 0, "{mode:?}: the file was resent");
        }
    }
}

#[tokio::test]
async fn parts_may_complete_in_any_order() {
    for mode in MODES {
        let Fixture { proxy, uploader, dir, .. } = Fixture::start(mode, limits(PART_BYTES as u64, 13)).await;
        let delay = |part: u32| Duration::from_millis(20 * u64::from(13_u32.saturating_sub(part)));
        proxy.set_plan(move |request| request.part().map_or(Fault::Pass, |part| Fault::Delay(delay(part))));
        let job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 12 + 7));
        let events = recorder();
        let uploaded = upload_and_verify(&uploader, &job, &events).await;
        assert!(uploaded.etag.trim_matches('"').ends_with("-13"), "{mode:?}: {}", uploaded.etag);
        let order = events.completion_order.lock().clone();
        assert!(order.len() == 13 && !order.is_sorted(), "{mode:?}: {order:?}");
        assert_eq!(events.in_flight_peak.load(Ordering::SeqCst), 13);
        assert_eq!(events.sent.load(Ordering::SeqCst), job.length);
    }
}

#[tokio::test]
async fn resumes_upload_with_over_a_thousand_parts() {
    for mode in MODES {
        let Fixture { proxy, uploader, dir, .. } = Fixture::start(mode, limits(300, 8)).await;
        let mut job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(300 * 1_204 + 1));
        // All parts after 1100 fail. The earlier ones remain at the store.
        proxy.set_plan(Fault::Status(500, "InternalError").after_part(1_100));
        let events = recorder();
        uploader.upload(&job, events.clone(), &CancellationToken::new()).await.unwrap_err();
        proxy.set_plan(|_| Fault::Pass);
        proxy.reset_request_log();
        job.resume = Some(events.resume_state());
        let uploaded = upload_and_verify(&uploader, &job, &events).await;
        assert!(uploaded.etag.contains("-1205"), "{mode:?}: {}", uploaded.etag);
        assert!(uploaded.reused_bytes >= 300 * 1_085, "{mode:?}: reused only {}", uploaded.reused_bytes);
        assert_eq!(proxy.part_bytes(), job.length - uploaded.reused_bytes, "{mode:?}: parts were sent again");
    }
}

/// Each fault is injected twice into one part. The upload must succeed and report the expected failure class.
#[tokio::test]
async fn part_upload_retries_every_transient_fault() {
    let faults = [
        (Fault::Status(503, "SlowDown"), FailureClass::Busy),
        (Fault::Status(500, "InternalError"), FailureClass::Busy),
        (Fault::Status(429, "TooManyRequests"), FailureClass::Busy),
        (Fault::Reset(PART_BYTES / 2), FailureClass::Busy),
        (Fault::LoseReply, FailureClass::Busy),
        (Fault::Hang, FailureClass::Busy),
        (Fault::FlipByte, FailureClass::ChecksumMismatch),
        (Fault::Status(400, "BadDigest"), FailureClass::ChecksumMismatch),
        (Fault::Status(412, "PreconditionFailed"), FailureClass::ChecksumMismatch),
        (Fault::ErrorInOkBody("InternalError"), FailureClass::Busy),
    ];
    let all = faults.into_iter().flat_map(|fault| MODES.map(|mode| (mode, fault.clone())));
    futures::future::join_all(all.map(|(mode, (fault, class))| async move {
        let fake = fake_s3::start().await;
        let dir = tempfile::tempdir().unwrap();
        let proxy = proxy::start(&fake.endpoint, |_| Fault::Pass).await;
        // Use a short idle timeout only for the hang, so that a loaded host causes no spurious timeouts.
        let idle_timeout = Duration::from_secs(if matches!(fault, Fault::Hang) { 4 } else { 60 });
        let target =
            open_with(mode, &proxy.endpoint, RequestOptions { idle_timeout, ..fast_retries() }).await;
        let uploader = Uploader::new(target, limits(PART_BYTES as u64, 3));
        let job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 5 + 7));
        proxy.set_plan(fault.clone().in_first(2, |request| request.part() == Some(3)));
        let events = recorder();
        upload_and_verify(&uploader, &job, &events).await;
        assert_eq!(proxy.faults_injected(), 2, "{mode:?} {fault:?}");
        assert_eq!(*events.retries.lock(), [class, class], "{mode:?} {fault:?}");
    }))
    .await;
}

#[tokio::test]
async fn expired_url_is_refreshed_once() {
    for mode in MODES {
        let Fixture { proxy, uploader, dir, .. } = Fixture::start(mode, limits(PART_BYTES as u64, 3)).await;
        let expired = std::sync::Mutex::new(std::collections::BTreeSet::new());
        // Reject the first attempt at each part, as if its URL had expired.
        proxy.set_plan(move |request| {
            let first = request.part().is_some_and(|part| expired.lock().unwrap().insert(part));
            if first { Fault::Status(403, "AccessDenied") } else { Fault::Pass }
        });
        let allowed = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 4 + 7));
        let events = recorder();
        upload_and_verify(&uploader, &allowed, &events).await;
        assert_eq!((proxy.faults_injected(), events.retries.lock().len()), (5, 5), "{mode:?}");
        proxy.set_plan(Fault::Status(403, "AccessDenied").in_every_part());
        let denied = job(dir.path(), "m1-a1/g.kvd", &random_bytes(PART_BYTES * 4));
        let error = upload_error(&uploader, &denied).await;
        assert_eq!((error.code(), error.is_retryable()), ("target_denied", false), "{mode:?}: {error}");
        assert!(!error.to_string().contains("X-Amz"), "{error}");
    }
}

#[tokio::test]
async fn completion_survives_errors_and_lost_responses() {
    let faults = [
        (Fault::LoseReply, 1),
        (Fault::TruncateReply, 1),
        (Fault::Reset(0), 2),
        (Fault::Status(503, "SlowDown"), 2),
        (Fault::ErrorInOkBody("InternalError"), 2),
        (Fault::ErrorInOkBody("NoSuchUpload"), 1),
    ];
    for mode in MODES {
        for (fault, times) in faults.clone() {
            let Fixture { fake, proxy, uploader, dir } =
                Fixture::start(mode, limits(PART_BYTES as u64, 3)).await;
            let job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 5 + 7));
            proxy.set_plan(fault.clone().in_first(times, proxy::RequestInfo::is_complete));
            upload_and_verify(&uploader, &job, &recorder()).await;
            assert_eq!(proxy.faults_injected(), times, "{mode:?} {fault:?}");
            assert_eq!(proxy.part_bytes(), job.length, "{mode:?} {fault:?}: parts were sent again");
            assert!(fake.store.lock().uploads.is_empty(), "{mode:?} {fault:?}: an upload leaked");
        }
    }
}

#[tokio::test]
async fn lost_upload_is_restarted() {
    for mode in MODES {
        let Fixture { fake, proxy, uploader, dir } = Fixture::start(mode, limits(PART_BYTES as u64, 2)).await;
        let store = fake.store.clone();
        let once = std::sync::Once::new();
        proxy.set_plan(move |request| {
            if request.part() == Some(4) {
                once.call_once(|| store.lock().uploads.clear());
            }
            Fault::Pass
        });
        let job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 5 + 7));
        let events = recorder();
        upload_and_verify(&uploader, &job, &events).await;
        assert!(events.retries.lock().contains(&FailureClass::NoSuchUpload), "{mode:?}");
        assert!(fake.store.lock().uploads.is_empty());
    }
}

#[tokio::test]
async fn lost_upload_is_restarted_even_if_no_listing_shows_the_loss() {
    let Fixture { fake, proxy, uploader, dir } =
        Fixture::start(Mode::Bucket, limits(PART_BYTES as u64, 2)).await;
    proxy.set_plan(|request| {
        let lists_parts = request.method == "GET" && request.query.contains("uploadId");
        if lists_parts { Fault::Status(403, "AccessDenied") } else { Fault::Pass }
    });
    let mut job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 2));
    job.resume =
        Some(ResumeState { upload_id: "lost".to_owned(), part_bytes: PART_BYTES as u64, parts: [].into() });
    upload_and_verify(&uploader, &job, &recorder()).await;
    assert!(proxy.faults_injected() > 0, "no listing was denied");
    assert!(fake.store.lock().uploads.is_empty());
}

#[tokio::test]
async fn resume_reuses_valid_parts_and_resends_corrupt_ones() {
    for mode in MODES {
        let Fixture { fake, proxy, uploader, dir } = Fixture::start(mode, limits(PART_BYTES as u64, 2)).await;
        let mut job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 9 + 7));
        let events = recorder();
        let cancel = CancellationToken::new();
        proxy.set_plan(Fault::Hang.after_part(5));
        let sending = uploader.upload(&job, events.clone(), &cancel);
        let watching = async {
            // Also wait until two more parts hang at the proxy. A request still in flight to the proxy would
            // otherwise be counted after the log is reset.
            while events.completion_order.lock().len() < 5 || proxy.faults_injected() < 2 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            cancel.cancel();
        };
        let (result, ()) = futures::join!(sending, watching);
        assert_eq!(result.unwrap_err().code(), "cancelled");
        // Corrupt part 2 at the store. The listing shows its new size and ETag.
        let corrupted = fake.store.lock().uploads.values_mut().next().map(|upload| {
            let part = upload.parts.get_mut(&2).unwrap();
            part.bytes = "other".into();
            part.etag = "00".to_owned();
        });
        assert!(corrupted.is_some(), "{mode:?}: no upload at the store");
        proxy.set_plan(|_| Fault::Pass);
        proxy.reset_request_log();
        job.resume = Some(events.resume_state());
        let uploaded = upload_and_verify(&uploader, &job, &events).await;
        assert_eq!(uploaded.reused_bytes, 4 * PART_BYTES as u64, "{mode:?}");
        assert_eq!(proxy.part_bytes(), job.length - uploaded.reused_bytes, "{mode:?}");
    }
}

#[tokio::test]
async fn cancellation_interrupts_part_in_flight() {
    for mode in MODES {
        let Fixture { fake, proxy, uploader, dir } = Fixture::start(mode, limits(PART_BYTES as u64, 3)).await;
        proxy.set_plan(Fault::Hang.in_every_part());
        let job = job(dir.path(), "m1-a1/g1/f.kvd", &random_bytes(PART_BYTES * 5));
        assert_cancels_at_once(&uploader, &job, || proxy.faults_injected() > 0).await;
        assert_eq!(uploader.target().abort_uploads("m1-a1", &[]).await.unwrap(), 1, "{mode:?}");
        assert!(fake.store.lock().uploads.is_empty(), "{mode:?}");
        assert_eq!(uploader.target().abort_uploads("m1-a1", &[]).await.unwrap(), 0, "{mode:?}");
    }
}

#[tokio::test]
async fn busy_store_reduces_concurrency() {
    let Fixture { proxy, uploader, dir, .. } =
        Fixture::start(Mode::Bucket, limits(PART_BYTES as u64, 8)).await;
    proxy.set_plan(Fault::Status(503, "SlowDown").in_every_part());
    let refused = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 8));
    let error = upload_error(&uploader, &refused).await;
    assert_eq!((error.code(), error.is_retryable()), ("target_busy", true), "{error}");
    // The limit restarts at 1 and grows by one after `limit` successes, so eight parts reach at most 4.
    proxy.set_plan(Fault::Delay(Duration::from_millis(50)).in_every_part());
    let after_backoff = recorder();
    upload_and_verify(
        &uploader,
        &job(dir.path(), "m1-a1/g.kvd", &random_bytes(PART_BYTES * 8)),
        &after_backoff,
    )
    .await;
    let peak = after_backoff.in_flight_peak.load(Ordering::SeqCst);
    assert!((2..=4).contains(&peak), "peak concurrency after the overload was {peak}");
    let later = recorder();
    upload_and_verify(&uploader, &job(dir.path(), "m1-a1/h.kvd", &random_bytes(PART_BYTES * 40)), &later)
        .await;
    assert_eq!(later.in_flight_peak.load(Ordering::SeqCst), 8, "the concurrency limit did not recover");
}

#[tokio::test]
async fn upload_is_aborted_if_it_cannot_be_recorded() {
    for mode in MODES {
        let Fixture { fake, uploader, dir, .. } = Fixture::start(mode, limits(PART_BYTES as u64, 3)).await;
        let job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 3));
        let refusing = Arc::new(EventRecorder { reject_created: true, ..EventRecorder::default() });
        let error = uploader.upload(&job, refusing, &CancellationToken::new()).await.unwrap_err();
        assert_eq!(error.code(), "unrecorded", "{mode:?}");
        assert!(fake.store.lock().uploads.is_empty(), "{mode:?}");
    }
}

#[tokio::test]
async fn corrupt_local_file_is_not_uploaded() {
    let Fixture { uploader, dir, .. } = Fixture::start(Mode::Bucket, limits(PART_BYTES as u64, 3)).await;
    let job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(PART_BYTES * 3));
    for content in [random_bytes(PART_BYTES * 3 - 1), {
        let mut other = random_bytes(PART_BYTES * 3);
        other[PART_BYTES] ^= 1;
        other
    }] {
        std::fs::write(&job.path, content).unwrap();
        let error = upload_error(&uploader, &job).await;
        assert_eq!((error.code(), error.is_retryable()), ("local_damaged", true), "{error}");
    }
    std::fs::remove_file(&job.path).unwrap();
    let error = upload_error(&uploader, &job).await;
    assert_eq!(error.code(), "local_io", "{error}");
    assert_eq!(uploader.target().head(&job.key).await.unwrap(), None, "an object was created");
}

/// A resumed upload trusts the parts at the store, so a corrupt part must never be sent, even if the file is
/// damaged while it is being uploaded.
#[tokio::test(flavor = "multi_thread")]
async fn parts_of_corrupt_file_never_become_an_object() {
    for mode in MODES {
        let Fixture { proxy, uploader, dir, .. } = Fixture::start(mode, limits(PART_BYTES as u64, 1)).await;
        let intact = random_bytes(PART_BYTES * 5);
        let mut torn = random_bytes(PART_BYTES * 5);
        torn[PART_BYTES * 4] ^= 1;
        let mut job = job(dir.path(), "m1-a1/f.kvd", &intact);
        std::fs::write(&job.path, &torn).unwrap();
        let error = upload_error(&uploader, &job).await;
        assert_eq!((error.code(), proxy.part_bytes()), ("local_damaged", 0), "{mode:?}: {error}");
        std::fs::write(&job.path, &intact).unwrap();
        let path = job.path.clone();
        proxy.set_plan(move |request| {
            if request.part() == Some(1) {
                std::fs::write(&path, &torn).unwrap();
            }
            Fault::Pass
        });
        let events = recorder();
        let error = uploader.upload(&job, events.clone(), &CancellationToken::new()).await.unwrap_err();
        assert_eq!(error.code(), "local_damaged", "{mode:?}: {error}");
        assert_eq!(uploader.target().head(&job.key).await.unwrap(), None, "{mode:?}: an object was created");
        std::fs::write(&job.path, intact).unwrap();
        job.resume = Some(events.resume_state());
        proxy.reset_request_log();
        assert_eq!(
            upload_and_verify(&uploader, &job, &recorder()).await.reused_bytes,
            4 * PART_BYTES as u64,
            "{mode:?}"
        );
        assert_eq!(proxy.part_bytes(), PART_BYTES as u64, "{mode:?}: only the corrupt part should be resent");
        // A small file is hashed completely before any of it is sent.
        let small = crate::support::job(dir.path(), "m1-a1/small.kvd", &random_bytes(PART_BYTES));
        std::fs::write(&small.path, vec![0; PART_BYTES]).unwrap();
        proxy.reset_request_log();
        let error =
            upload_error(&Uploader::new(uploader.target().clone(), UploadLimits::default()), &small).await;
        assert_eq!((error.code(), proxy.part_bytes()), ("local_damaged", 0), "{mode:?}: {error}");
        assert_eq!(uploader.target().head(&small.key).await.unwrap(), None, "{mode:?}");
    }
}

#[tokio::test]
async fn upload_respects_rate_limit() {
    let rate = 2_000_000;
    let limits = UploadLimits { bytes_per_second: rate, ..limits(PART_BYTES as u64, 4) };
    let Fixture { uploader, dir, .. } = Fixture::start(Mode::Bucket, limits).await;
    let job = job(dir.path(), "m1-a1/f.kvd", &random_bytes(4_000_000));
    let started = Instant::now();
    uploader.upload(&job, recorder(), &CancellationToken::new()).await.unwrap();
    let measured = 4_000_000.0 / started.elapsed().as_secs_f64();
    // Check only the upper bound. The rate limiter's own tests check the lower bound in virtual time, which
    // host load cannot affect.
    assert!(measured < 1.1 * rate as f64, "{measured} bytes per second");
}

#[tokio::test]
async fn wrong_etag_of_a_part_is_corrected_by_the_listing() {
    for mode in MODES {
        let Fixture { proxy, uploader, dir, .. } = Fixture::start(mode, limits(1_000, 3)).await;
        proxy.set_plan(|request| if request.part() == Some(2) { Fault::WrongEtag } else { Fault::Pass });
        let events = recorder();
        upload_and_verify(&uploader, &job(dir.path(), "m1-a1/f.kvd", &random_bytes(3_000)), &events).await;
        assert_eq!(*events.retries.lock(), [FailureClass::ChecksumMismatch], "{mode:?}");
    }
}

#[tokio::test]
async fn files_larger_than_the_memory_limit_are_sent_one_at_a_time() {
    let limits = UploadLimits { multipart_bytes: 5_000, bytes_per_second: 100_000, ..limits(1_000, 4) };
    let Fixture { uploader, dir, .. } = Fixture::start(Mode::Bucket, limits).await;
    let jobs = ["a", "b", "c"].map(|key| job(dir.path(), key, &random_bytes(5_000)));
    let events = recorder();
    futures::future::join_all(jobs.iter().map(|job| upload_and_verify(&uploader, job, &events))).await;
    assert_eq!(events.in_flight_peak.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn memory_limit_overrides_the_sizes_and_the_concurrency() {
    let limits = UploadLimits { memory_bytes: 1_000, bytes_per_second: 100_000, ..limits(5_000, 4) };
    let Fixture { uploader, dir, .. } = Fixture::start(Mode::Bucket, limits).await;
    let events = recorder();
    upload_and_verify(&uploader, &job(dir.path(), "a", &random_bytes(5_000)), &events).await;
    assert_eq!(events.resume_state().part_bytes, 1_000);
    assert_eq!(events.in_flight_peak.load(Ordering::SeqCst), 1);
}
