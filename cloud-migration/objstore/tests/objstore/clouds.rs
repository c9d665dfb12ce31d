//! Tests what differs between stores: ETags, create-only writes, credentials, and the GCS and Azure clients.

use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_objstore::{Credentials, ListedUpload, Target, Uploader, VerifyDepth, WriteMode};
use tokio_util::sync::CancellationToken;

use crate::support::proxy::{self, Fault, Proxy};
use crate::support::{
    MODES, Mode, azurite, damaged, fake_s3, job, limits, open, open_url, random_bytes, recorder,
    upload_and_verify,
};
use crate::verify::upload_dump;

/// Uses every operation of a backup and a restore. The proxy applies `usual` to the requests that succeed.
async fn assert_supports_backups(target: &Target, proxy: &Proxy, usual: Fault) {
    target.check_writable().await.unwrap();
    let puts = AtomicUsize::new(0);
    proxy.set_plan(move |request| {
        match (request.method == "PUT").then(|| puts.fetch_add(1, Ordering::SeqCst)) {
            Some(1) => Fault::FlipByte,
            Some(4) => Fault::Status(400, "Interrupted"),
            _ => usual.clone(),
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(5_001);
    let mut large = job(dir.path(), "m2-a1/large.kvd", &content);
    let uploader = Uploader::new(target.clone(), limits(1_000, 1));
    let events = recorder();
    uploader.upload(&large, events.clone(), &CancellationToken::new()).await.unwrap_err();
    assert_ne!(events.resume_state().upload_id, "", "the job refuses an empty id");
    large.resume = Some(events.resume_state());
    assert_eq!(upload_and_verify(&uploader, &large, &events).await.reused_bytes, 3_000);
    assert_eq!(upload_and_verify(&uploader, &large, &events).await.reused_bytes, large.length);

    // An object of the right size is replaced if its content differs. The recorded parts are gone by now.
    target.put(&large.key, vec![0; content.len()].into(), WriteMode::Overwrite).await.unwrap();
    upload_and_verify(&uploader, &large, &events).await;
    let mut tail = target.download(&large.key, 5_000).await.unwrap();
    assert_eq!(tail.length(), 1);
    assert_eq!(tail.next().await.unwrap().unwrap()[..], content[5_000..]);

    assert_eq!(target.abort_uploads("m2-a1", &[]).await.unwrap(), 0);
    assert_eq!(target.delete_objects("m2-a1").await.unwrap(), 1);
    target.delete(&large.key).await.unwrap();
    assert_eq!(target.get(&large.key).await.unwrap_err().code(), "object_missing");

    upload_dump(target).await;
    assert_eq!(target.list_objects("m1-").await.unwrap().len(), 4);
    for depth in [VerifyDepth::Shallow, VerifyDepth::Deep] {
        let damaged = damaged(target, depth).await;
        assert!(damaged.is_empty(), "{damaged:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_whose_etags_are_not_md5_supports_backups() {
    for mode in MODES {
        let fake = fake_s3::start().await;
        let proxy = proxy::start(&fake.endpoint, |_| Fault::OpaqueEtags).await;
        let target = open(mode, &proxy.endpoint).await;
        assert_supports_backups(&target, &proxy, Fault::OpaqueEtags).await;
        assert!(target.get_manifest().await.unwrap().files[0].etag.contains("kms-"));
    }
}

/// This shows that the client is configured correctly, and nothing about the behaviour of GCS.
#[tokio::test(flavor = "multi_thread")]
async fn gcs_client_works_with_the_in_memory_bucket() {
    let fake = fake_s3::start().await;
    let proxy = proxy::start(&fake.endpoint, |_| Fault::Pass).await;
    let key = r#"{"private_key":"","private_key_id":"","client_email":"","disable_oauth":true}"#;
    let credentials = Credentials::default()
        .with("GOOGLE_SERVICE_ACCOUNT_KEY", key)
        .with("GOOGLE_BASE_URL", &proxy.endpoint)
        .with("GOOGLE_ALLOW_HTTP", "true");
    let target = open_url("gs://bucket/p", &credentials);
    let key = "m3-a1/cancelled.kvd".to_owned();
    let upload_id = target.bucket().unwrap().create_upload(&key, 1).await.unwrap();
    let recorded = [ListedUpload { key, upload_id }];
    for _ in 0..2 {
        target.abort_uploads("m3-a1", &recorded).await.unwrap();
        assert!(fake.store.lock().uploads.is_empty(), "an upload that cannot be listed must be aborted too");
    }
    assert_supports_backups(&target, &proxy, Fault::Pass).await;
}

#[tokio::test]
async fn preflight_refuses_redirects_and_stores_without_create_only_writes() {
    for (fault, expected) in [(Fault::IgnoreCondition, "create-only"), (Fault::Redirect, "307")] {
        let fake = fake_s3::start().await;
        let proxy = proxy::start(&fake.endpoint, move |_| fault.clone()).await;
        let error = open(Mode::Bucket, &proxy.endpoint).await.check_writable().await.unwrap_err();
        assert!(error.code() == "target_refused" && error.to_string().contains(expected), "{error}");
        assert!(fake.store.lock().objects.is_empty());
    }
}

#[tokio::test]
async fn error_of_credential_service_does_not_pass_for_a_missing_object() {
    let service = proxy::start("", |_| Fault::Status(404, "hush")).await;
    let credentials = Credentials::default()
        .with(flotilla_objstore::INSTANCE_PROFILE_VAR, "true")
        .with("AWS_METADATA_ENDPOINT", &service.endpoint)
        .with("AWS_ENDPOINT_URL", "https://127.0.0.1:9");
    let error = open_url("s3://bucket/p", &credentials).head("x").await.unwrap_err();
    assert!(error.code() == "target_denied" && !error.to_string().contains("hush"), "{error}");
}

#[tokio::test]
async fn listing_spans_pages() {
    for mode in MODES {
        let fake = fake_s3::start().await;
        let target = open(mode, &fake.endpoint).await;
        let keys: Vec<String> = (0..101).map(|number| format!("log/{number:03}")).collect();
        for key in &keys {
            target.put(key, "x".into(), WriteMode::CreateOnly).await.unwrap();
        }
        let listed = target.list_objects("log/").await.unwrap();
        assert_eq!(listed.into_iter().map(|object| object.key).collect::<Vec<_>>(), keys);
    }
}

mod interop {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn azure_supports_backups_and_its_errors_hide_secrets() {
        let server = azurite::start().await;
        let proxy = proxy::start(&server.endpoint, |_| Fault::Pass).await;
        let good = azurite::credentials(&proxy.endpoint);
        assert_supports_backups(&open_url("az://bucket/p", &good), &proxy, Fault::Pass).await;

        let wrong_key = good.clone().with("AZURE_STORAGE_ACCOUNT_KEY", "hushhush");
        let token = good
            .clone()
            .with("AZURE_CREDENTIAL_TYPE", "sas_token")
            .with("AZURE_STORAGE_SAS_TOKEN", "sig=hush");
        let closed_port = token.clone().with("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1:9");
        for (target, code) in [
            (open_url("az://bucket/p", &good), "target_exists"),
            (open_url("az://missing/p", &good), "target_no_bucket"),
            (open_url("az://bucket/p", &wrong_key), "target_denied"),
            (open_url("az://bucket/p", &token), "target_denied"),
            (open_url("az://bucket/p", &closed_port), "target_unreachable"),
        ] {
            let error = target.check_writable().await.unwrap_err();
            let shown = format!("{error} {error:?} {target:?}");
            assert!(error.code() == code && !shown.contains("hush"), "{code}: {shown}");
        }
    }
}
