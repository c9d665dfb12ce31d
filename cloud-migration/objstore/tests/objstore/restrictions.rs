//! Buckets that forbid deletion, throttle, have a private CA or refuse requests for a documented reason.

use std::collections::BTreeSet;

use axum::response::IntoResponse;
use flotilla_objstore::{Credentials, Location, Target, Uploader, VerifyDepth, WriteMode};
use http::StatusCode;
use parking_lot::Mutex;

use crate::support::proxy::{self, Fault};
use crate::support::{
    MODES, Mode, credentials, damaged, fake_s3, fast_retries, job, limits, open, open_url, random_bytes,
    recorder, service, upload_and_verify,
};
use crate::verify::upload_dump;

#[tokio::test(flavor = "multi_thread")]
async fn bucket_that_forbids_deletion_holds_backups() {
    let refusals = [(403, "AccessDenied"), (403, "RetentionPolicyNotMet"), (409, "BlobImmutableDueToPolicy")];
    for (mode, (status, code)) in refusals.into_iter().flat_map(|it| MODES.map(|mode| (mode, it))) {
        let fake = fake_s3::start().await;
        let forbid = move |it: &proxy::RequestInfo| {
            if it.method == "DELETE" { Fault::Status(status, code) } else { Fault::Pass }
        };
        let proxy = proxy::start(&fake.endpoint, forbid).await;
        let target = open(mode, &proxy.endpoint).await;
        target.check_writable().await.unwrap();
        target.put("m2-a1/x.kvd", "x".into(), WriteMode::Overwrite).await.unwrap();
        let error = target.delete_objects("m2-a1").await.unwrap_err();
        assert_eq!((error.code(), error.is_retryable()), ("target_undeletable", false), "{error}");

        proxy.set_plan(
            |it| if it.method == "DELETE" { Fault::Status(400, "ExpiredToken") } else { Fault::Pass },
        );
        assert_eq!(target.delete("m2-a1/x.kvd").await.unwrap_err().code(), "target_denied");

        proxy.set_plan(forbid);
        upload_dump(&target).await;
        assert!(damaged(&target, VerifyDepth::Deep).await.is_empty());
    }
}

#[tokio::test]
async fn write_whose_response_is_lost_succeeds_in_a_bucket_that_forbids_overwrites() {
    let fake = fake_s3::start().await;
    let written = Mutex::new(BTreeSet::new());
    let proxy = proxy::start(&fake.endpoint, move |request| match &request.method[..] {
        "PUT" if written.lock().insert(request.path.clone()) => Fault::LoseReply,
        "PUT" | "DELETE" => Fault::Status(403, "RetentionPolicyNotMet"),
        _ => Fault::Pass,
    })
    .await;
    let target = open(Mode::Bucket, &proxy.endpoint).await;
    target.check_writable().await.unwrap();
    target.put("x", "same".into(), WriteMode::Overwrite).await.unwrap();
    for (mode, code) in [(WriteMode::Overwrite, "target_denied"), (WriteMode::CreateOnly, "target_exists")] {
        assert_eq!(target.put("x", "other".into(), mode).await.unwrap_err().code(), code);
    }
    let dir = tempfile::tempdir().unwrap();
    let file = job(dir.path(), "m1-a1/f.kvd", &random_bytes(100));
    upload_and_verify(&Uploader::new(target, limits(1_000, 1)), &file, &recorder()).await;
}

/// Five refusals in a row, for every request, are more than a store that throttles a third of them causes.
#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_request_outlasts_throttling() {
    let fake = fake_s3::start().await;
    let refusals = Mutex::new(std::collections::BTreeMap::<String, u32>::new());
    let proxy = proxy::start(&fake.endpoint, move |request| {
        let part = request.part().unwrap_or(0);
        let mut refusals = refusals.lock();
        let count = refusals.entry(format!("{} {} {part}", request.method, request.path)).or_default();
        *count = (*count + 1) % 6;
        if *count == 0 { Fault::Pass } else { Fault::Status(503, "SlowDown") }
    })
    .await;
    let target = open(Mode::Bucket, &proxy.endpoint).await;
    target.check_writable().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = job(dir.path(), "m2-a1/f.kvd", &random_bytes(2_500));
    upload_and_verify(&Uploader::new(target.clone(), limits(1_000, 3)), &file, &recorder()).await;
    upload_dump(&target).await;
    assert!(damaged(&target, VerifyDepth::Deep).await.is_empty());
}

/// The first request is a HEAD, whose response has no body.
#[tokio::test]
async fn error_names_the_cause_and_the_setting() {
    let region = Some(("x-amz-bucket-region", "eu-west-1"));
    let azure = |code| Some(("x-ms-error-code", code));
    for (status, header, fields, code, advice) in [
        (301, region, "<Code>PermanentRedirect</Code>", "target_misconfigured", "AWS_REGION=eu-west-1"),
        (
            400,
            None,
            "<Code>AuthorizationHeaderMalformed</Code><Region>eu-north-1</Region>",
            "target_misconfigured",
            "AWS_REGION=eu-north-1",
        ),
        (400, None, "<Code>IllegalLocationConstraintException</Code>", "target_misconfigured", "AWS_REGION"),
        (400, None, "<Code>ExpiredToken</Code>", "target_denied", "have expired"),
        (400, None, "<Code>InvalidToken</Code>", "target_denied", "AWS_SESSION_TOKEN"),
        (400, None, "<Code>KMS.DisabledException</Code>", "target_denied", "KMS key"),
        (403, region, "<Code>InvalidAccessKeyId</Code>", "target_denied", "AWS_ACCESS_KEY_ID"),
        (403, None, "<Code>SignatureDoesNotMatch</Code>", "target_denied", "AWS_SECRET_ACCESS_KEY"),
        (403, None, "<Code>RequestTimeTooSkewed</Code>", "target_denied", "clock differs"),
        (403, region, "<Code>AccessDenied</Code>", "target_denied", "grant this operation"),
        (403, None, "<Code>InvalidObjectState</Code>", "target_denied", "archived"),
        (403, azure("AuthorizationFailure"), "", "target_denied", "network rules"),
        (403, azure("AuthenticationFailed"), "", "target_denied", "AZURE_STORAGE_ACCOUNT_KEY"),
        (400, None, "<Code>SomethingNew</Code>", "target_refused", "400 SomethingNew"),
    ] {
        let endpoint = service::start(move |_| {
            let headers = axum::response::AppendHeaders(header);
            (StatusCode::from_u16(status).unwrap(), headers, format!("<Error>{fields}</Error>"))
                .into_response()
        })
        .await;
        let error = open(Mode::Bucket, &endpoint).await.check_writable().await.unwrap_err();
        assert!(error.code() == code && error.to_string().contains(advice), "{}: {error}", error.code());
        assert!(!error.is_retryable() && !error.is_corruption(), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn private_ca_is_trusted_only_if_a_setting_names_it() {
    let fake = fake_s3::start().await;
    let (endpoint, ca) = service::start_tls(&fake.endpoint, "127.0.0.1").await;
    let (other_host, other_ca) = service::start_tls(&fake.endpoint, "other.invalid").await;
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let bundle = write("bundle.pem", &format!("{other_ca}{ca}"));
    let check = async |credentials: Credentials| {
        let location = Location { url: "s3://bucket/p".to_owned(), ..Location::default() };
        Target::with_credentials(&location, &credentials, fast_retries())?.check_writable().await
    };
    for name in ["AWS_CA_BUNDLE", "SSL_CERT_FILE"] {
        check(credentials(&endpoint).with(name, &bundle)).await.unwrap();
    }
    let plain = fake.endpoint.replace("http:", "https:");
    for (endpoint, bundle, code, advice) in [
        (&endpoint, "", "target_misconfigured", "set AWS_CA_BUNDLE"),
        (&endpoint, &write("other.pem", &other_ca), "target_misconfigured", "set AWS_CA_BUNDLE"),
        (&other_host, &bundle, "target_misconfigured", "that the server's certificate names"),
        (&plain, &bundle, "target_misconfigured", "does not speak TLS"),
        (&endpoint, &write("text.pem", "text"), "target_credentials", "AWS_CA_BUNDLE must hold"),
        (&endpoint, "/missing.pem", "target_credentials", "that AWS_CA_BUNDLE names"),
    ] {
        let error = check(credentials(endpoint).with("AWS_CA_BUNDLE", bundle)).await.unwrap_err();
        assert!(error.code() == code && error.to_string().contains(advice), "{}: {error}", error.code());
    }
    let gcs = Credentials::default()
        .with(
            "GOOGLE_SERVICE_ACCOUNT_KEY",
            r#"{"private_key":"","private_key_id":"","client_email":"","disable_oauth":true}"#,
        )
        .with("GOOGLE_BASE_URL", &endpoint)
        .with("CLOUDSDK_CORE_CUSTOM_CA_CERTS_FILE", &bundle);
    open_url("gs://bucket/p", &gcs).check_writable().await.unwrap();
}
