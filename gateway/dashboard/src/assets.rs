//! The files of the page, compiled into the binary.

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use flotilla_gateway::http::ApiError;
use http::StatusCode;
use http::header::CONTENT_TYPE;

macro_rules! files {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../assets/", $name)))),*]
    };
}

/// The name and the contents of each file under `/assets/`.
const FILES: &[(&str, &str)] = files![
    "actions.js",
    "api.js",
    "backups.js",
    "bytes.js",
    "charts.js",
    "dialog.js",
    "dom.js",
    "events.js",
    "format.js",
    "groups.js",
    "header.js",
    "health.js",
    "icon.svg",
    "key-api.js",
    "key-forms.js",
    "key-value.js",
    "key-watch.js",
    "keys.js",
    "keyspaces.js",
    "layout.css",
    "login.js",
    "main.js",
    "moves.js",
    "nodes.js",
    "overview.css",
    "scheduler.js",
    "shard-map.js",
    "theme.css",
    "value-field.js",
    "widgets.css",
    "widgets.js",
];

pub async fn index() -> Response {
    ([(CONTENT_TYPE, "text/html; charset=utf-8")], include_str!("../assets/index.html")).into_response()
}

pub async fn file(Path(name): Path<String>) -> Result<Response, ApiError> {
    let missing = || ApiError::new(StatusCode::NOT_FOUND, "NOT_FOUND", "the dashboard has no such file");
    let (_, contents) = FILES.iter().find(|(known, _)| *known == name).ok_or_else(missing)?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Ok(([(CONTENT_TYPE, content_type)], *contents).into_response())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_file_in_the_directory_is_served() {
        let entries = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/assets")).unwrap();
        let found: BTreeSet<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        let served = FILES.iter().map(|(name, _)| *name).chain(["index.html"]);
        assert_eq!(found, served.map(Into::into).collect());
    }
}
