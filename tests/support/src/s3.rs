//! An in-memory bucket with the subset of the S3 API that dumps need: objects, multipart uploads and
//! listings. It does no I/O, so the simulator calls it directly and other tests put it behind a port.
//!
//! It validates the ETags and the order of parts, but not signatures.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use md5::{Digest, Md5};

/// The number of objects or parts per page of a listing.
const PAGE_ENTRIES_MAX: usize = 100;

/// The objects and multipart uploads of one bucket. Tests may change them to simulate corruption.
#[derive(Default)]
pub struct Bucket {
    /// The objects, by key.
    pub objects: BTreeMap<String, Object>,
    /// The incomplete uploads, by upload id.
    pub uploads: BTreeMap<String, Upload>,
    /// Whether every listing of uploads is empty, as under a prefix on MinIO.
    pub hides_uploads: bool,
    last_upload_id: u64,
}

/// An object, or a part of an upload.
pub struct Object {
    /// The contents.
    pub bytes: Bytes,
    /// The ETag, without quotes.
    pub etag: String,
}

/// An incomplete multipart upload.
pub struct Upload {
    key: String,
    /// The parts, by number.
    pub parts: BTreeMap<u32, Object>,
}

/// The query parameters of a request, excluding those of the signature.
struct QueryParams(BTreeMap<String, String>);

impl QueryParams {
    fn parse(uri: &Uri) -> Self {
        let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let unsigned = pairs.filter(|(name, _)| !name.starts_with("X-Amz-"));
        Self(unsigned.map(|(name, value)| (name.to_owned(), percent_decode(value))).collect())
    }

    fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }
}

/// Formats a URI for the trace, without its signature.
pub fn display_uri(uri: &Uri) -> String {
    let QueryParams(query) = QueryParams::parse(uri);
    let query: Vec<String> = query.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
    format!("{}?{}", uri.path(), query.join("&"))
}

fn percent_decode(text: &str) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let digit = |byte: Option<u8>| byte.and_then(|byte| char::from(byte).to_digit(16));
        match byte {
            b'%' => match (digit(bytes.next()), digit(bytes.next())) {
                (Some(high), Some(low)) => out.extend(u8::try_from(high * 16 + low)),
                _ => out.push(b'?'),
            },
            byte => out.push(byte),
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn quoted(etag: &str) -> String {
    format!("\"{etag}\"")
}

impl Object {
    fn new(bytes: Bytes) -> Self {
        let etag = hex(&Md5::digest(&bytes));
        Self { bytes, etag }
    }
}

/// Returns an S3 error response.
pub fn error(status: StatusCode, code: &str) -> Response<Bytes> {
    xml(status, format!("<Error><Code>{code}</Code><Message>simulated</Message></Error>"))
}

fn xml(status: StatusCode, body: String) -> Response<Bytes> {
    let body = Bytes::from(format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>{body}"));
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

fn no_such_upload() -> Response<Bytes> {
    error(StatusCode::NOT_FOUND, "NoSuchUpload")
}

fn no_content() -> Response<Bytes> {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Returns an empty response with the object's ETag.
fn etag_response(object: &Object) -> Response<Bytes> {
    let mut response = Response::default();
    let etag = HeaderValue::from_str(&quoted(&object.etag)).expect("an ETag is a valid header value");
    response.headers_mut().insert(header::ETAG, etag);
    response
}

impl Bucket {
    /// Returns the contents of an object.
    pub fn object(&self, key: &str) -> Option<Bytes> {
        self.objects.get(key).map(|object| object.bytes.clone())
    }

    /// Returns the keys of all objects and of all incomplete multipart uploads.
    pub fn keys(&self) -> (Vec<String>, Vec<String>) {
        let uploads = self.uploads.values().map(|upload| upload.key.clone());
        (self.objects.keys().cloned().collect(), uploads.collect())
    }

    /// Handles one S3 request.
    pub fn handle(&mut self, request: Request<Bytes>) -> Response<Bytes> {
        let (parts, body) = request.into_parts();
        let query = QueryParams::parse(&parts.uri);
        let path = percent_decode(parts.uri.path());
        // The path is `/bucket/key`. The bucket name is ignored.
        let key = path.trim_start_matches('/').split_once('/').map_or("", |(_, key)| key).to_owned();
        let upload = query.get("uploadId").to_owned();
        match (parts.method, key.is_empty()) {
            (Method::GET, true) if query.has("uploads") => self.list_uploads(query.get("prefix")),
            (Method::GET, true) => self.list(query.get("prefix"), query.get("continuation-token")),
            (Method::POST, false) if query.has("uploads") => self.create_upload(key),
            (Method::POST, false) => self.complete_upload(&key, &upload, &body),
            (Method::PUT, false) if query.has("partNumber") => {
                self.upload_part(&upload, query.get("partNumber"), body)
            }
            (Method::PUT, false) => self.put(key, &parts.headers, body),
            (Method::GET, false) if query.has("uploadId") => {
                self.list_parts(&upload, query.get("part-number-marker").parse().unwrap_or(0))
            }
            (Method::GET, false) => self.get(&key, &parts.headers),
            (Method::HEAD, false) => self.get(&key, &parts.headers).map(|_| Bytes::new()),
            (Method::DELETE, false) if query.has("uploadId") => match self.uploads.remove(&upload) {
                Some(_) => no_content(),
                None => no_such_upload(),
            },
            (Method::DELETE, false) => {
                self.objects.remove(&key);
                no_content()
            }
            _ => error(StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
        }
    }

    fn get(&self, key: &str, headers: &http::HeaderMap) -> Response<Bytes> {
        let Some(object) = self.objects.get(key) else { return error(StatusCode::NOT_FOUND, "NoSuchKey") };
        let range = headers.get(header::RANGE).and_then(|range| range.to_str().ok());
        let from: Option<usize> =
            range.and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok());
        let body = object.bytes.slice(from.unwrap_or(0)..);
        let mut response = etag_response(object);
        response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
        if let Some(from) = from {
            let length = object.bytes.len();
            let range = format!("bytes {from}-{}/{length}", length - 1);
            response.headers_mut().insert(header::CONTENT_RANGE, range.parse().expect("ASCII"));
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        response.map(|_| body)
    }

    fn put(&mut self, key: String, headers: &http::HeaderMap, body: Bytes) -> Response<Bytes> {
        if headers.contains_key(header::IF_NONE_MATCH) && self.objects.contains_key(&key) {
            return error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed");
        }
        let object = Object::new(body);
        let response = etag_response(&object);
        self.objects.insert(key, object);
        response
    }

    fn create_upload(&mut self, key: String) -> Response<Bytes> {
        self.last_upload_id += 1;
        let id = format!("u{}", self.last_upload_id);
        self.uploads.insert(id.clone(), Upload { key, parts: BTreeMap::new() });
        let body = format!(
            "<InitiateMultipartUploadResult><UploadId>{id}</UploadId></InitiateMultipartUploadResult>"
        );
        xml(StatusCode::OK, body)
    }

    fn upload_part(&mut self, upload: &str, number: &str, body: Bytes) -> Response<Bytes> {
        let Some(upload) = self.uploads.get_mut(upload) else { return no_such_upload() };
        let Ok(number) = number.parse() else {
            return error(StatusCode::BAD_REQUEST, "InvalidArgument");
        };
        let object = Object::new(body);
        let response = etag_response(&object);
        upload.parts.insert(number, object);
        response
    }

    fn list_parts(&self, upload: &str, after: u32) -> Response<Bytes> {
        let Some(upload) = self.uploads.get(upload) else { return no_such_upload() };
        let part = |(number, part): (&u32, &Object)| {
            let etag = &part.etag;
            let size = part.bytes.len();
            format!(
                "<Part><PartNumber>{number}</PartNumber><ETag>&quot;{etag}&quot;</ETag>\
                 <Size>{size}</Size></Part>"
            )
        };
        let mut remaining = upload.parts.range(after + 1..);
        let page: Vec<_> = remaining.by_ref().take(PAGE_ENTRIES_MAX).collect();
        let is_truncated = remaining.next().is_some();
        let marker = page.last().map_or(0, |(number, _)| **number);
        let parts: String = page.into_iter().map(part).collect();
        let body = format!(
            "<ListPartsResult>{parts}<IsTruncated>{is_truncated}</IsTruncated>\
             <NextPartNumberMarker>{marker}</NextPartNumberMarker></ListPartsResult>"
        );
        xml(StatusCode::OK, body)
    }

    fn complete_upload(&mut self, key: &str, upload: &str, body: &Bytes) -> Response<Bytes> {
        let Some(found) = self.uploads.get(upload).filter(|upload| upload.key == key) else {
            return no_such_upload();
        };
        let text = String::from_utf8_lossy(body).replace("&quot;", "\"");
        let mut assembled = BytesMut::new();
        let mut digests = Md5::new();
        for (number, listed) in (1..).zip(text.split("<Part>").skip(1)) {
            let is_in_order = listed.contains(&format!("<PartNumber>{number}</PartNumber>"));
            let part =
                found.parts.get(&number).filter(|part| is_in_order && listed.contains(&quoted(&part.etag)));
            let Some(part) = part else { return error(StatusCode::BAD_REQUEST, "InvalidPart") };
            assembled.extend_from_slice(&part.bytes);
            digests.update(Md5::digest(&part.bytes));
        }
        if text.matches("<PartNumber>").count() != found.parts.len() {
            return error(StatusCode::BAD_REQUEST, "InvalidPart");
        }
        let etag = format!("{}-{}", hex(&digests.finalize()), found.parts.len());
        let body = format!(
            "<CompleteMultipartUploadResult><ETag>&quot;{etag}&quot;</ETag></CompleteMultipartUploadResult>"
        );
        self.uploads.remove(upload);
        self.objects.insert(key.to_owned(), Object { bytes: assembled.freeze(), etag });
        xml(StatusCode::OK, body)
    }

    fn list(&self, prefix: &str, after: &str) -> Response<Bytes> {
        let entry = |(key, object): (&String, &Object)| {
            let etag = &object.etag;
            let size = object.bytes.len();
            format!(
                "<Contents><Key>{key}</Key><Size>{size}</Size><ETag>&quot;{etag}&quot;</ETag>\
                 <LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
            )
        };
        let mut remaining =
            self.objects.iter().filter(|(key, _)| key.starts_with(prefix) && key.as_str() > after);
        let page: Vec<_> = remaining.by_ref().take(PAGE_ENTRIES_MAX).collect();
        let is_truncated = remaining.next().is_some();
        let token = page.last().filter(|_| is_truncated).map_or("", |&(key, _)| key.as_str());
        let entries: String = page.into_iter().map(entry).collect();
        let body = format!(
            "<ListBucketResult>{entries}<IsTruncated>{is_truncated}</IsTruncated>\
             <NextContinuationToken>{token}</NextContinuationToken></ListBucketResult>"
        );
        xml(StatusCode::OK, body)
    }

    fn list_uploads(&self, prefix: &str) -> Response<Bytes> {
        let entry = |(id, upload): (&String, &Upload)| {
            format!("<Upload><Key>{}</Key><UploadId>{id}</UploadId></Upload>", upload.key)
        };
        let entries = self.uploads.iter().filter(|(_, upload)| upload.key.starts_with(prefix)).map(entry);
        let entries = if self.hides_uploads { String::new() } else { entries.collect() };
        let body = format!(
            "<ListMultipartUploadsResult>{entries}<IsTruncated>false</IsTruncated>\
             </ListMultipartUploadsResult>"
        );
        xml(StatusCode::OK, body)
    }
}
