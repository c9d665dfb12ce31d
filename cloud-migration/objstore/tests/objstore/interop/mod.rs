//! Tests against SeaweedFS, a real S3 server that checks signatures, ETags, part sizes and part order.

mod versioning;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::support::proxy::{self, Fault};
use crate::support::seaweed::Seaweed;
use crate::support::{
    BUCKET, MIB, MODES, Mode, assert_cancels_at_once, credentials, fast_retries, job, open, open_url,
    open_with, random_bytes, recorder, start_migration_store, upload_and_verify,
};
use flotilla_objstore::{Location, RequestOptions, RetryPolicy, Target, UploadLimits, Uploader, WriteMode};
use flotilla_test_support::locks;
use tokio_util::sync::CancellationToken;

/// The tests that send tens of megabytes hold this lock, because each of them keeps two CPUs busy.
const LARGE_UPLOAD_LOCK: &str = "large-upload";

fn multipart_limits(parallel_parts: usize) -> UploadLimits {
    UploadLimits {
        multipart_bytes: 5 * MIB as u64,
        part_bytes: 5 * MIB as u64,
        parallel_parts,
        ..UploadLimits::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_survive_injected_faults() {
    let _lock = locks::exclusive(LARGE_UPLOAD_LOCK);
    let server = Seaweed::start(BUCKET);
    for mode in MODES {
        let dir = tempfile::tempdir().unwrap();
        let hits = AtomicUsize::new(0);
        let proxy = proxy::start(&server.endpoint(), |_| Fault::Pass).await;
        let target = open(mode, &proxy.endpoint).await;
        target.check_writable().await.unwrap();
        // Inject a rotating fault into every third request, but at most three per part, so that no part
        // exhausts its retries.
        let fault_counts = std::sync::Mutex::new(std::collections::BTreeMap::<_, u32>::new());
        let is_exempt = move |part| {
            let mut fault_counts = fault_counts.lock().unwrap();
            let count = fault_counts.entry(part).or_default();
            *count += 1;
            *count > 3
        };
        proxy.set_plan(move |request| {
            if request.is_complete() && hits.fetch_add(1, Ordering::SeqCst) == 0 {
                return Fault::LoseReply;
            }
            match request.part() {
                Some(part) if request.nth % 3 == 0 && !is_exempt(part) => match request.nth / 3 % 4 {
                    0 => Fault::Status(503, "SlowDown"),
                    1 => Fault::Reset(MIB),
                    2 => Fault::FlipByte,
                    _ => Fault::LoseReply,
                },
                _ => Fault::Pass,
            }
        });
        let uploader = Uploader::new(target, multipart_limits(4));
        let events = recorder();
        let uploaded = upload_and_verify(
            &uploader,
            &job(dir.path(), "m1-a1/g1/large.kvd", &random_bytes(62 * MIB + 1)),
            &events,
        )
        .await;
        assert!(uploaded.etag.contains("-13"), "{mode:?} {}", uploaded.etag);
        assert!(proxy.faults_injected() >= 4, "{mode:?}: only {} faults", proxy.faults_injected());
        upload_and_verify(&uploader, &job(dir.path(), "m1-a1/g1/small.kvd", &random_bytes(MIB)), &recorder())
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_survives_store_restart() {
    let _lock = locks::exclusive(LARGE_UPLOAD_LOCK);
    let mut server = Seaweed::start(BUCKET);
    let dir = tempfile::tempdir().unwrap();
    for mode in MODES {
        let proxy = proxy::start(&server.endpoint(), |_| Fault::Pass).await;
        // After a kill, SeaweedFS needs 13 to 25 s to accept writes again. The retries must outlast that.
        let retries = RetryPolicy {
            retries_max: 30,
            initial_delay: Duration::from_millis(300),
            delay_max: Duration::from_secs(3),
        };
        let options = RequestOptions { idle_timeout: Duration::from_secs(20), retries };
        let uploader = Uploader::new(open_with(mode, &proxy.endpoint, options).await, multipart_limits(2));
        proxy.set_plan(Fault::Delay(Duration::from_millis(60)).in_every_part());
        let job = job(dir.path(), &format!("m1-a1/{mode:?}.kvd"), &random_bytes(62 * MIB));
        let events = recorder();
        let cancel = CancellationToken::new();
        let sending = tokio::spawn({
            let uploader = uploader.clone();
            let job = job.clone();
            let events = events.clone();
            async move { uploader.upload(&job, events, &cancel).await }
        });
        while events.completion_order.lock().len() < 4 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let killed = Instant::now();
        server.kill();
        tokio::time::sleep(Duration::from_secs(1)).await;
        server.restart(BUCKET);
        eprintln!("{mode:?}: the store accepts writes again {:?} after the kill", killed.elapsed());
        let uploaded = sending.await.unwrap().unwrap();
        eprintln!(
            "{mode:?}: upload finished {:?} after the kill, {} retries",
            killed.elapsed(),
            events.retries.lock().len()
        );
        assert!(!events.retries.lock().is_empty(), "{mode:?}: the kill caused no retries");
        let stored = uploader.target().get(&job.key).await.unwrap();
        assert!(stored[..] == random_bytes(62 * MIB)[..] && uploaded.length == job.length, "{mode:?}");
        let resent = proxy.part_bytes() - job.length;
        // Parts in flight are resent once per failed attempt, so this amount is printed but not asserted.
        eprintln!("{mode:?}: {resent} bytes of parts were resent");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_resumes_interrupted_upload() {
    let _lock = locks::exclusive(LARGE_UPLOAD_LOCK);
    let server = Seaweed::start(BUCKET);
    for mode in MODES {
        let first_dir = tempfile::tempdir().unwrap();
        let second_dir = tempfile::tempdir().unwrap();
        let proxy = proxy::start(&server.endpoint(), |_| Fault::Pass).await;
        let target = open(mode, &proxy.endpoint).await;
        proxy.set_plan(Fault::Hang.after_part(6));
        let content = random_bytes(62 * MIB);
        let first = job(first_dir.path(), "m1-a1/f.kvd", &content);
        let events = recorder();
        let sending = tokio::spawn({
            let uploader = Uploader::new(target.clone(), multipart_limits(2));
            let first = first.clone();
            let events = events.clone();
            async move { uploader.upload(&first, events, &CancellationToken::new()).await }
        });
        while events.completion_order.lock().len() < 6 || proxy.faults_injected() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        sending.abort();
        assert!(sending.await.unwrap_err().is_cancelled());
        proxy.set_plan(|_| Fault::Pass);
        proxy.reset_request_log();
        let mut second = job(second_dir.path(), "m1-a1/f.kvd", &content);
        second.resume = Some(events.resume_state());
        let uploaded =
            upload_and_verify(&Uploader::new(target, multipart_limits(4)), &second, &recorder()).await;
        assert_eq!(uploaded.reused_bytes, 6 * 5 * MIB as u64, "{mode:?}");
        assert_eq!(
            proxy.part_bytes(),
            second.length - uploaded.reused_bytes,
            "{mode:?}: only the missing parts should be sent"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_upload_cleans_up_completely() {
    let _lock = locks::exclusive(LARGE_UPLOAD_LOCK);
    let server = Seaweed::start(BUCKET);
    for mode in MODES {
        let dir = tempfile::tempdir().unwrap();
        let proxy = proxy::start(&server.endpoint(), |_| Fault::Pass).await;
        let target = open(mode, &proxy.endpoint).await;
        proxy.set_plan(Fault::Hang.after_part(2));
        let uploader = Uploader::new(target.clone(), multipart_limits(4));
        upload_and_verify(&uploader, &job(dir.path(), "m1-a1/done.kvd", &random_bytes(MIB)), &recorder())
            .await;
        let unfinished = job(dir.path(), "m1-a1/f.kvd", &random_bytes(40 * MIB));
        assert_cancels_at_once(&uploader, &unfinished, || proxy.faults_injected() >= 2).await;
        proxy.set_plan(|_| Fault::Pass);
        assert_eq!(target.list_uploads("").await.unwrap().len(), 1, "{mode:?}");
        assert_eq!(target.abort_uploads("m1-a1", &[]).await.unwrap(), 1, "{mode:?}");
        assert_eq!(target.list_uploads("").await.unwrap(), [], "{mode:?}");
        assert_eq!(target.delete_objects("m1-a1").await.unwrap(), 1, "{mode:?}");
        let remaining = target.list_objects("").await.unwrap();
        assert!(remaining.iter().all(|object| object.key == "MIGRATION.json"), "{mode:?}: {remaining:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_targets_yield_distinct_error_codes() {
    let server = Seaweed::start(BUCKET);
    let good = credentials(&server.endpoint());
    let wrong = good.clone().with("AWS_SECRET_ACCESS_KEY", "hush-hush");
    let unknown_key = good.clone().with("AWS_ACCESS_KEY_ID", "unknown");
    let closed_port = good.clone().with("AWS_ENDPOINT_URL", "http://127.0.0.1:9");
    let cases = [
        (open_url("s3://bucket/p", &wrong), "target_denied", false),
        (open_url("s3://bucket/p", &unknown_key), "target_denied", false),
        (open_url("s3://missing-bucket/p", &good), "target_no_bucket", false),
        (open_url("s3://bucket/p", &closed_port), "target_unreachable", true),
    ];
    for (target, code, retryable) in cases {
        let error = target.check_writable().await.expect_err(code);
        assert_eq!((error.code(), error.is_retryable()), (code, retryable), "{error}");
        let shown = format!("{error} {error:?} {target:?}");
        let secret = ["hush", crate::support::seaweed::SECRET_KEY, "X-Amz", "Signature="];
        assert!(secret.iter().all(|secret| !shown.contains(secret)), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_is_never_overwritten() {
    let server = Seaweed::start(BUCKET);
    for mode in MODES {
        let target = open(mode, &server.endpoint()).await;
        target.put_plan("m1-a1", b"{}").await.unwrap();
        assert!(!target.has_manifest().await.unwrap());
        target.put_manifest(b"{\"one\":1}").await.unwrap();
        target.put_manifest(b"{\"one\":1}").await.unwrap();
        let error = target.put_manifest(b"{\"two\":2}").await.unwrap_err();
        assert_eq!((error.code(), error.is_retryable()), ("target_exists", false), "{mode:?}: {error}");
        assert_eq!(target.check_writable().await.unwrap_err().code(), "target_exists", "{mode:?}");
        // The conditional PUT alone, without the HEAD in `put_manifest`, also prevents the overwrite.
        let error = target.put("MANIFEST.json", "{}".into(), WriteMode::CreateOnly).await.unwrap_err();
        assert_eq!(error.code(), "target_exists", "{mode:?}: {error}");
        target.seal().await.unwrap();
        target.seal().await.unwrap();
        if mode == Mode::Store {
            let sealed = target.put("m1-a1/more.kvd", "x".into(), WriteMode::Overwrite).await.unwrap_err();
            assert!(sealed.to_string().contains("sealed"), "{sealed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_store_requires_token_and_urls_expire() {
    // A signature's time is rounded down to a second, and the other requests must arrive before they expire.
    const URL_TTL: Duration = Duration::from_secs(10);
    let server = Seaweed::start(BUCKET);
    let dir = tempfile::tempdir().unwrap();
    let late = Fault::Delay(URL_TTL + Duration::from_secs(1));
    let proxy = proxy::start(&server.endpoint(), late.in_first(1, |request| request.part() == Some(2))).await;
    let url = start_migration_store(&proxy.endpoint, URL_TTL).await;
    let mut location = Location { url: url.clone(), ..Location::default() };
    let with = |token: &str, location: &Location| {
        let credentials =
            flotilla_objstore::Credentials::default().with(flotilla_objstore::STORE_TOKEN_VAR, token);
        Target::with_credentials(location, &credentials, fast_retries()).unwrap()
    };
    let error = with("wrong", &location).register().await.unwrap_err();
    assert_eq!((error.code(), error.is_retryable()), ("target_denied", false), "{error}");
    location.external_id = with(crate::support::STORE_TOKEN, &location).register().await.unwrap();
    let target = with(crate::support::STORE_TOKEN, &location);
    // The late part is small, so that the server does not reset the connection when it refuses it.
    let events = recorder();
    upload_and_verify(
        &Uploader::new(target, multipart_limits(1)),
        &job(dir.path(), "m1-a1/f.kvd", &random_bytes(5 * MIB + 1)),
        &events,
    )
    .await;
    assert!(events.retries.lock().contains(&flotilla_objstore::FailureClass::Denied), "no URL expired");
    let other = Location { external_id: Some("0".repeat(32)), ..location };
    let has_manifest = with(crate::support::STORE_TOKEN, &other).has_manifest().await.unwrap_or(false);
    assert!(!has_manifest);
    assert!(
        with(crate::support::STORE_TOKEN, &other).put("x", "x".into(), WriteMode::Overwrite).await.is_err()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_with_special_characters_is_not_escaped() {
    let server = Seaweed::start(BUCKET);
    let target = crate::support::open_bucket(&server.endpoint(), "~bob/[a]*", fast_retries());
    target.put("m1-a1/x", "x".into(), WriteMode::Overwrite).await.unwrap();
    assert_eq!(target.delete_objects("m1-a1").await.unwrap(), 1);
}
