//! Credentials that expire: files that are replaced, and identities that obtain tokens from a service.
//!
//! Every bucket and every token service here is on loopback.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse, Response};
use flotilla_objstore::{Credentials, Location, Target, Uploader};
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::support::proxy::{self, Fault, Proxy, RequestInfo};
use crate::support::{
    MODES, Mode, STORE_TOKEN, fake_s3, fast_retries, job, limits, open_url, random_bytes, recorder,
    serve_migration_store, service, store_token, upload_and_verify,
};

/// Atomically replaces a private file, and returns its path.
fn replace(dir: &Path, name: &str, text: &str) -> String {
    let mut file = tempfile::NamedTempFile::new_in(dir).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file.persist(dir.join(name)).unwrap();
    dir.join(name).display().to_string()
}

fn write_session(dir: &Path, endpoint: &str, token: &str) -> String {
    let text = format!(
        "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=secret\nAWS_SESSION_TOKEN={token}\n\
         AWS_ENDPOINT_URL={endpoint}\nAWS_ALLOW_HTTP=true\nFLOTILLA_STORE_TOKEN={STORE_TOKEN}\n"
    );
    replace(dir, "keys", &text)
}

fn accept_only(token: &'static str) -> impl Fn(&RequestInfo) -> Fault + Send + Sync {
    move |request| if request.carries(token) { Fault::Pass } else { Fault::Status(400, "ExpiredToken") }
}

/// Repeats `call` until it succeeds, which it does once a replaced file has been read.
async fn until_ok<T, E>(call: impl AsyncFn() -> Result<T, E>) {
    let repeat = async {
        while call().await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), Box::pin(repeat)).await.expect("the new file is used");
}

/// Starts a bucket that accepts only `token`.
async fn bucket_for(token: &'static str) -> Proxy {
    proxy::start(&fake_s3::start().await.endpoint, accept_only(token)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_resumes_with_the_replaced_credentials_file() {
    for mode in MODES {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket_for("first-token").await;
        let path = write_session(dir.path(), &bucket.endpoint, "first-token");
        let keys = Credentials::from_file(path.as_ref()).unwrap();
        let target = if mode == Mode::Bucket {
            open_url("s3://bucket/p", &keys)
        } else {
            let url = serve_migration_store(&keys, Duration::from_secs(60)).await;
            let external_id = open_url(&url, &store_token()).register().await.unwrap();
            let location = Location { url, external_id, credentials_file: None };
            Target::with_credentials(&location, &store_token(), fast_retries()).unwrap()
        };
        let uploader = Uploader::new(target, limits(1_000, 1));
        let mut file = job(dir.path(), "m1-a1/f.kvd", &random_bytes(5_000));
        let events = recorder();
        bucket.set_plan(Fault::Status(400, "ExpiredToken").after_part(2));
        let error = uploader.upload(&file, events.clone(), &CancellationToken::new()).await.unwrap_err();
        assert!(error.to_string().contains("have expired"), "{mode:?}: {error}");

        bucket.set_plan(accept_only("second-token"));
        write_session(dir.path(), &bucket.endpoint, "second-token");
        until_ok(async || uploader.target().head("m1-a1/f.kvd").await).await;
        file.resume = Some(events.resume_state());
        assert_eq!(upload_and_verify(&uploader, &file, &events).await.reused_bytes, 2_000, "{mode:?}");
    }
}

#[tokio::test]
async fn migration_store_and_its_client_follow_a_new_token() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket_for("session").await;
    let path = write_session(dir.path(), &bucket.endpoint, "session");
    let keys = Credentials::from_file(path.as_ref()).unwrap();
    let url = serve_migration_store(&keys, Duration::from_secs(60)).await;
    let client = open_url(&url, &keys);
    replace(dir.path(), "keys", &std::fs::read_to_string(&path).unwrap().replace(STORE_TOKEN, "new"));
    let latest = open_url(&url, &Credentials::from_file(path.as_ref()).unwrap());
    until_ok(async || latest.register().await).await;
    until_ok(async || client.register().await).await;
    let error = open_url(&url, &store_token()).register().await.unwrap_err();
    assert!(error.to_string().contains("the same FLOTILLA_STORE_TOKEN"), "{error}");
}

/// Answers as STS and the agent of EKS Pod Identity do. The credentials have expired, so none is cached.
fn aws_token_service(request: http::Request<String>) -> Response {
    const EXPIRY: &str = "2020-01-01T00:00:00Z";
    if request.headers().get("authorization").is_some_and(|token| token == "pod-token") {
        let keys =
            json!({ "AccessKeyId": "id", "SecretAccessKey": "s", "Token": "issued", "Expiration": EXPIRY });
        return Json(keys).into_response();
    }
    if !request.uri().to_string().contains("WebIdentityToken=pod-token") {
        let error = "<ErrorResponse><Error><Code>InvalidIdentityToken</Code><Message>hush</Message></Error>\
                     </ErrorResponse>";
        return (StatusCode::BAD_REQUEST, error).into_response();
    }
    format!(
        "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
         <SessionToken>issued</SessionToken><SecretAccessKey>s</SecretAccessKey><AccessKeyId>id</AccessKeyId>\
         <Expiration>{EXPIRY}</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
         </AssumeRoleWithWebIdentityResponse>"
    )
    .into_response()
}

#[tokio::test]
async fn identities_of_eks_work_and_reread_their_token() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket_for("issued").await;
    let service = service::start(aws_token_service).await;
    let token = replace(dir.path(), "token", "");
    let base = Credentials::default()
        .with("AWS_ENDPOINT_URL", &bucket.endpoint)
        .with("AWS_ALLOW_HTTP", "true")
        .with("AWS_METADATA_ENDPOINT", &service)
        .with("AWS_ENDPOINT_URL_STS", &service);
    let web_identity = base.clone().with("AWS_WEB_IDENTITY_TOKEN_FILE", &token).with("AWS_ROLE_ARN", "role");
    let pod_identity = base
        .with("AWS_CONTAINER_CREDENTIALS_FULL_URI", &service)
        .with("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &token);
    for credentials in [web_identity, pod_identity] {
        let target = open_url("s3://bucket/p", &credentials);
        replace(dir.path(), "token", "pod-token");
        target.check_writable().await.unwrap();
        replace(dir.path(), "token", "hush");
        let error = target.head("x").await.unwrap_err().to_string();
        assert!(error.contains("400 InvalidIdentityToken") && !error.contains("hush"), "{error}");
        std::fs::remove_file(&token).unwrap();
        let error = target.head("x").await.unwrap_err();
        assert!(error.code() == "target_denied" && error.to_string().contains("token file"), "{error}");
        replace(dir.path(), "token", "");
    }
}

#[tokio::test]
async fn workload_identity_of_aks_works() {
    let dir = tempfile::tempdir().unwrap();
    let service = service::start(|request| {
        let is_valid = request.uri().path().ends_with("/tenant/oauth2/v2.0/token")
            && request.body().contains("client_assertion=pod-token");
        let token = if is_valid { "issued" } else { "other" };
        Json(json!({ "access_token": token, "expires_in": 3600 })).into_response()
    })
    .await;
    // A 404 shows that the token was accepted.
    let respond = |it: &RequestInfo| Fault::Status(if it.carries("Bearer issued") { 404 } else { 401 }, "");
    let container = proxy::start("", respond).await;
    let credentials = Credentials::default()
        .with("AZURE_STORAGE_ACCOUNT_NAME", "account")
        .with("AZURE_STORAGE_ENDPOINT", &container.endpoint)
        .with("AZURE_ALLOW_HTTP", "true")
        .with("AZURE_MSI_ENDPOINT", &service)
        .with("AZURE_AUTHORITY_HOST", &format!("{service}/"))
        .with("AZURE_CLIENT_ID", "client")
        .with("AZURE_TENANT_ID", "tenant")
        .with("AZURE_FEDERATED_TOKEN_FILE", &replace(dir.path(), "token", "pod-token"));
    assert_eq!(open_url("az://bucket/p", &credentials).head("x").await.unwrap(), None);
}

/// Answers as Google's token services do, and as an issuer of tokens at `/subject`.
fn google_token_service(request: &http::Request<String>, expires_in: u64) -> Response {
    let url = reqwest::Url::parse(&format!("form:?{}", request.body())).unwrap();
    let has = |name: &str, value: &str| url.query_pairs().any(|pair| pair == (name.into(), value.into()));
    let is_exchange = has("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange")
        && has("audience", "//iam.googleapis.com/pool")
        && has("subject_token", "pod+token");
    let is_federated = request.headers().get("authorization").is_some_and(|it| it == "Bearer federated");
    let body = match request.uri().path() {
        "/subject" => json!({ "id_token": "pod+token" }),
        "/v1/token" if is_exchange => json!({ "access_token": "federated", "expires_in": expires_in }),
        "/impersonate" if is_federated => json!({ "accessToken": "impersonated" }),
        _ => return (StatusCode::BAD_REQUEST, Json(json!({ "error": "invalid_grant" }))).into_response(),
    };
    Json(body).into_response()
}

/// Writes an `external_account` file with the fields of `extra`, and returns the settings that name it.
fn external_account(dir: &Path, bucket: &Proxy, service: &str, extra: Value) -> Credentials {
    let mut file = json!({
        "type": "external_account",
        "audience": "//iam.googleapis.com/pool",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": format!("{service}/v1/token"),
        "credential_source": { "file": replace(dir, "token", "pod+token\n"), "format": { "type": "text" } },
    });
    file.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    Credentials::default()
        .with("GOOGLE_APPLICATION_CREDENTIALS", &replace(dir, "account.json", &file.to_string()))
        .with("GOOGLE_BASE_URL", &bucket.endpoint)
        .with("GOOGLE_ALLOW_HTTP", "true")
}

#[tokio::test]
async fn external_account_exchanges_its_token_again_when_that_expires() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket_for("Bearer federated").await;
    let service = service::start(|request| google_token_service(&request, 0)).await;
    let target = open_url("gs://bucket/p", &external_account(dir.path(), &bucket, &service, json!({})));
    target.check_writable().await.unwrap();
    replace(dir.path(), "token", "hush");
    let error = target.head("x").await.unwrap_err().to_string();
    assert!(error.contains("400 invalid_grant") && !error.contains("hush"), "{error}");

    // The open target follows the file, which now impersonates a service account.
    let extra = json!({ "service_account_impersonation_url": format!("{service}/impersonate") });
    external_account(dir.path(), &bucket, &service, extra);
    bucket.set_plan(accept_only("Bearer impersonated"));
    until_ok(async || target.check_writable().await).await;
}

#[tokio::test]
async fn external_account_asks_a_metadata_service_only_with_the_opt_in() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket_for("Bearer federated").await;
    let paths = Arc::new(Mutex::new(Vec::new()));
    let log = paths.clone();
    let service = service::start(move |request| {
        log.lock().push(request.uri().path().to_owned());
        google_token_service(&request, 3600)
    })
    .await;
    let source = json!({
        "url": format!("{service}/subject"),
        "headers": { "Metadata": "True" },
        "format": { "type": "json", "subject_token_field_name": "id_token" },
    });
    let credentials = external_account(dir.path(), &bucket, &service, json!({ "credential_source": source }));
    let error = open_url("gs://bucket/p", &credentials).head("x").await.unwrap_err();
    assert!(error.to_string().contains("FLOTILLA_INSTANCE_PROFILE") && paths.lock().is_empty(), "{error}");
    let allowed = credentials.with("FLOTILLA_INSTANCE_PROFILE", "true");
    open_url("gs://bucket/p", &allowed).check_writable().await.unwrap();
    assert_eq!(*paths.lock(), ["/subject", "/v1/token"], "one token serves all requests");
}

#[tokio::test]
async fn unusable_credential_file_of_google_is_explained() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket_for("").await;
    let location = Location { url: "gs://bucket/p".to_owned(), ..Location::default() };
    for (extra, expected) in [
        (json!({ "type": "hush" }), "must have the type"),
        (json!({ "audience": ["hush"] }), "needs a valid audience"),
        (json!({ "credential_source": { "executable": { "command": "hush" } } }), "not supported"),
        (json!({ "credential_source": { "environment_id": "aws1", "url": "hush" } }), "not supported"),
    ] {
        let credentials = external_account(dir.path(), &bucket, &bucket.endpoint, extra);
        let error =
            Target::with_credentials(&location, &credentials, fast_retries()).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hush"), "{error}");
    }
}
