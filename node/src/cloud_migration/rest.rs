//! The REST API for cloud migrations.
//!
//! * `POST /api/cloud-migration` with `{"target": "s3://bucket/prefix"}` starts one. It returns 200 with the
//!   job, or 409 while another one is active.
//! * `GET /api/cloud-migration` returns the newest job, or 204 if there is none.
//! * `PUT /api/cloud-migration/cancel` returns the number of migrations that were cancelled.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{post, put};
use axum::{Json, Router};
use flotilla_cloud_migration::view::View;
use flotilla_cloud_migration::{FreezeUntil, Options, Target};
use flotilla_env::Random;
use flotilla_proto::migration_v1::{StartRequest, Verdict};
use serde::Deserialize;
use serde_json::json;

use super::job_client::{JobClient, JobRpcError};

/// What `POST` takes. Everything but the target has a default.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct StartBody {
    target: String,
    credentials_file: String,
    freeze_until: String,
    part_bytes: u64,
    multipart_bytes: u64,
    file_bytes: u64,
    parallel_parts: u32,
    dump_bytes_per_second: u64,
    upload_bytes_per_second: u64,
    keep_objects: bool,
    keep_files: bool,
    skip_preflight: bool,
    request_id: u64,
}

#[derive(Clone)]
struct Api {
    job_client: JobClient,
    random: Arc<dyn Random>,
}

/// The resource's routes.
pub fn routes(job_client: JobClient, random: Arc<dyn Random>) -> Router {
    Router::new()
        .route("/api/cloud-migration", post(start).get(newest))
        .route("/api/cloud-migration/cancel", put(cancel))
        .with_state(Api { job_client, random })
}

async fn start(
    State(api): State<Api>,
    body: Result<Json<StartBody>, axum::extract::rejection::JsonRejection>,
) -> Response {
    let request =
        match body.map_err(|error| error.body_text()).and_then(|Json(body)| request(body, &*api.random)) {
            Ok(request) => request,
            Err(message) => return said(StatusCode::BAD_REQUEST, &message),
        };
    match api.job_client.start(request).await {
        Ok(answer) => match (answer.verdict(), &answer.record) {
            (Verdict::Accepted, Some(record)) => Json(View::of(record)).into_response(),
            (Verdict::Accepted, None) => Json(json!({ "id": answer.id })).into_response(),
            (verdict, _) => {
                let mut body = json!({ "error": answer.message, "id": answer.id });
                if let Some(failure) = answer.failure {
                    body["phase"] = failure.phase().name().into();
                    (body["code"], body["retryable"]) = (failure.code.into(), failure.retryable.into());
                }
                (status(verdict), Json(body)).into_response()
            }
        },
        Err(error) => unavailable(&error),
    }
}

async fn newest(State(api): State<Api>) -> Response {
    match api.job_client.newest().await {
        Ok(Some(record)) => Json(View::of(&record)).into_response(),
        Ok(None) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => unavailable(&error),
    }
}

async fn cancel(State(api): State<Api>) -> Response {
    match api.job_client.cancel(0).await {
        Ok(answer) => Json(answer.count).into_response(),
        Err(error) => unavailable(&error),
    }
}

fn request(body: StartBody, random: &dyn Random) -> Result<StartRequest, String> {
    let until = match body.freeze_until.as_str() {
        "" => FreezeUntil::Dumped,
        word => FreezeUntil::from_name(word)
            .ok_or_else(|| format!("freeze_until: {word:?} is none of pinned, dumped, uploaded, done"))?,
    };
    let options = Options {
        freeze_until: until.into(),
        part_bytes: body.part_bytes,
        multipart_bytes: body.multipart_bytes,
        file_bytes: body.file_bytes,
        parallel_parts: body.parallel_parts,
        dump_bytes_per_second: body.dump_bytes_per_second,
        upload_bytes_per_second: body.upload_bytes_per_second,
        keep_objects: body.keep_objects,
        keep_files: body.keep_files,
        ..Options::default()
    };
    let target = Target { url: body.target, credentials_file: body.credentials_file };
    let fresh = || random.next_u64().max(1);
    let request_id = if body.request_id == 0 { fresh() } else { body.request_id };
    Ok(StartRequest {
        request_id,
        target: Some(target),
        options: Some(options),
        skip_preflight: body.skip_preflight,
    })
}

fn status(verdict: Verdict) -> StatusCode {
    match verdict {
        Verdict::Unspecified => StatusCode::BAD_GATEWAY,
        Verdict::Accepted => StatusCode::OK,
        Verdict::Invalid => StatusCode::BAD_REQUEST,
        Verdict::NotFound => StatusCode::NOT_FOUND,
        Verdict::Conflict => StatusCode::CONFLICT,
        Verdict::Terminal | Verdict::Fenced | Verdict::Refused => StatusCode::UNPROCESSABLE_ENTITY,
        Verdict::TooMany => StatusCode::TOO_MANY_REQUESTS,
    }
}

fn said(status: StatusCode, message: &str) -> Response {
    (status, Json(json!({ "error": message }))).into_response()
}

fn unavailable(error: &JobRpcError) -> Response {
    said(StatusCode::SERVICE_UNAVAILABLE, &error.to_string())
}
