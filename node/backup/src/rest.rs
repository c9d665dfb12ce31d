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
use flotilla_cloud_migration::view::JobView;
use flotilla_cloud_migration::{FreezeUntil, JobOptions, JobTarget};
use flotilla_env::Random;
use flotilla_objstore::TargetAddress;
use flotilla_proto::migration_v1::{ChangeCode, StartRequest};
use serde::Deserialize;
use serde_json::json;

use super::job_client::{JobClient, JobRpcError};

/// The JSON body of the `POST` request. Only `target` is required.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct StartBody {
    target: String,
    credentials: String,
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
struct ApiState {
    job_client: JobClient,
    random: Arc<dyn Random>,
}

/// Returns the routes of the REST API.
pub fn routes(job_client: JobClient, random: Arc<dyn Random>) -> Router {
    Router::new()
        .route("/api/cloud-migration", post(start).get(get_latest))
        .route("/api/cloud-migration/cancel", put(cancel))
        .with_state(ApiState { job_client, random })
}

async fn start(
    State(api): State<ApiState>,
    body: Result<Json<StartBody>, axum::extract::rejection::JsonRejection>,
) -> Response {
    let request = match body
        .map_err(|error| error.body_text())
        .and_then(|Json(body)| parse_start_request(body, &*api.random))
    {
        Ok(request) => request,
        Err(message) => return error_response(StatusCode::BAD_REQUEST, &message),
    };
    super::service::audit_target(request.target.as_ref());
    match api.job_client.start(request).await {
        Ok(response) => match (response.code(), &response.job) {
            (ChangeCode::Accepted, Some(job)) => Json(JobView::from_job(job)).into_response(),
            (ChangeCode::Accepted, None) => Json(json!({ "id": response.id })).into_response(),
            (code, _) => {
                let mut body = json!({ "error": response.message, "id": response.id });
                if let Some(failure) = response.failure {
                    body["phase"] = failure.phase().name().into();
                    body["code"] = failure.code.into();
                    body["retryable"] = failure.retryable.into();
                }
                (http_status(code), Json(body)).into_response()
            }
        },
        Err(error) => unavailable(&error),
    }
}

async fn get_latest(State(api): State<ApiState>) -> Response {
    match api.job_client.latest_job().await {
        Ok(Some(job)) => Json(JobView::from_job(&job)).into_response(),
        Ok(None) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => unavailable(&error),
    }
}

async fn cancel(State(api): State<ApiState>, body: String) -> Response {
    if !matches!(body.trim(), "" | "{}") {
        let message = "this request cancels the active migration and takes no arguments: remove the body";
        return error_response(StatusCode::BAD_REQUEST, message);
    }
    match api.job_client.cancel(0).await {
        Ok(response) => Json(response.count).into_response(),
        Err(error) => unavailable(&error),
    }
}

fn parse_start_request(body: StartBody, random: &dyn Random) -> Result<StartRequest, String> {
    let freeze_until = match body.freeze_until.as_str() {
        "" => FreezeUntil::default(),
        name => FreezeUntil::from_name(name)
            .ok_or_else(|| format!("invalid freeze_until {name:?}: expected pinned, dumped or done"))?,
    };
    let options = JobOptions {
        freeze_until: freeze_until.into(),
        part_bytes: body.part_bytes,
        multipart_bytes: body.multipart_bytes,
        file_bytes: body.file_bytes,
        parallel_parts: body.parallel_parts,
        dump_bytes_per_second: body.dump_bytes_per_second,
        upload_bytes_per_second: body.upload_bytes_per_second,
        keep_objects: body.keep_objects,
        keep_files: body.keep_files,
        ..JobOptions::default()
    };
    // A relative path is refused later, because the caller's working directory is unknown.
    let url = match body.target.starts_with('/') {
        true => TargetAddress::directory(body.target.into())
            .map_err(|error| format!("target: {error}"))?
            .to_string(),
        false => body.target,
    };
    let target = JobTarget { url, credentials: body.credentials, key_id: String::new() };
    let new_id = || random.next_u64().max(1);
    let request_id = if body.request_id == 0 { new_id() } else { body.request_id };
    Ok(StartRequest {
        request_id,
        target: Some(target),
        options: Some(options),
        skip_preflight: body.skip_preflight,
    })
}

fn http_status(code: ChangeCode) -> StatusCode {
    match code {
        ChangeCode::Unspecified => StatusCode::BAD_GATEWAY,
        ChangeCode::Accepted => StatusCode::OK,
        ChangeCode::Invalid => StatusCode::BAD_REQUEST,
        ChangeCode::NotFound => StatusCode::NOT_FOUND,
        ChangeCode::Conflict => StatusCode::CONFLICT,
        ChangeCode::Terminal | ChangeCode::Fenced | ChangeCode::Refused => StatusCode::UNPROCESSABLE_ENTITY,
        ChangeCode::TooMany => StatusCode::TOO_MANY_REQUESTS,
    }
}

fn error_response(status: StatusCode, message: &str) -> Response {
    (status, Json(json!({ "error": message }))).into_response()
}

fn unavailable(error: &JobRpcError) -> Response {
    error_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_path_is_a_directory() {
        let url = |target: &str| {
            let body = StartBody { target: target.to_owned(), request_id: 1, ..StartBody::default() };
            parse_start_request(body, &flotilla_env::Rng::new(1)).map(|it| it.target.unwrap_or_default().url)
        };
        assert_eq!(url("/mnt/old/../my backups/").as_deref(), Ok("file:///mnt/my%20backups"));
        assert_eq!(url("s3://bucket/prefix").as_deref(), Ok("s3://bucket/prefix"));
        assert!(url("/").is_err());
    }
}
