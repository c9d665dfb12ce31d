//! The subset of S3's XML messages that this crate uses.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The body of an error response: XML from S3, or JSON from a migration store.
#[derive(Deserialize, Debug, Default, Clone)]
#[serde(default)]
pub struct StoreError {
    /// The machine-readable error code, such as `NoSuchKey`.
    #[serde(rename = "Code", alias = "code")]
    pub code: String,
    /// The human-readable description.
    #[serde(rename = "Message", alias = "message")]
    pub message: String,
}

/// The response to CreateMultipartUpload.
#[derive(Deserialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub struct InitiateMultipartUploadResult {
    /// The id of the new upload.
    pub upload_id: String,
}

/// The response to CompleteMultipartUpload.
#[derive(Deserialize, Debug)]
pub struct CompleteMultipartUploadResult {
    /// The object's ETag.
    #[serde(rename = "ETag")]
    pub etag: String,
}

/// One page of ListParts.
#[derive(Deserialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub struct ListPartsResult {
    /// The parts on this page.
    #[serde(rename = "Part", default)]
    pub parts: Vec<ListedPart>,
    /// Whether more pages follow.
    #[serde(default)]
    pub is_truncated: bool,
    /// The part number after which the next page starts.
    #[serde(default)]
    pub next_part_number_marker: Option<u32>,
}

/// An uploaded part of a multipart upload.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct ListedPart {
    /// The part number, counted from 1.
    pub part_number: u32,
    /// The ETag, verbatim.
    #[serde(rename = "ETag", default)]
    pub etag: String,
    /// The size in bytes.
    #[serde(default)]
    pub size: u64,
}

/// One page of ListObjectsV2.
#[derive(Deserialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub struct ListBucketResult {
    /// The objects on this page.
    #[serde(rename = "Contents", default)]
    pub objects: Vec<ListedObject>,
    /// Whether more pages follow.
    #[serde(default)]
    pub is_truncated: bool,
    /// The token that requests the next page.
    #[serde(default)]
    pub next_continuation_token: Option<String>,
}

/// An object in a listing.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct ListedObject {
    /// The key. [`Target::list_objects`](crate::Target::list_objects) makes it relative to the target's
    /// prefix.
    pub key: String,
    /// The size in bytes.
    #[serde(default)]
    pub size: u64,
    /// The ETag, verbatim.
    #[serde(rename = "ETag", default)]
    pub etag: String,
}

/// One page of ListMultipartUploads.
#[derive(Deserialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub struct ListMultipartUploadsResult {
    /// The uploads on this page.
    #[serde(rename = "Upload", default)]
    pub uploads: Vec<ListedUpload>,
    /// Whether more pages follow.
    #[serde(default)]
    pub is_truncated: bool,
    /// The key marker that requests the next page.
    #[serde(default)]
    pub next_key_marker: Option<String>,
    /// The upload id marker that requests the next page.
    #[serde(default)]
    pub next_upload_id_marker: Option<String>,
}

/// An incomplete multipart upload in a listing.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct ListedUpload {
    /// The key of the object that completing the upload would create.
    pub key: String,
    /// The S3 upload id.
    pub upload_id: String,
}

/// Parses an XML response body. The error describes the problem.
pub fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    let text = std::str::from_utf8(body).map_err(|_| "the body is not UTF-8".to_owned())?;
    quick_xml::de::from_str(text).map_err(|error| format!("unexpected XML: {error}"))
}

/// Parses an S3 error, or returns `None` if the root element is not `Error`.
pub fn parse_s3_error(body: &[u8]) -> Option<StoreError> {
    let text = std::str::from_utf8(body).ok()?;
    let root = text.split('<').find(|tag| tag.starts_with(|c: char| c.is_ascii_alphabetic()))?;
    let name = root.split(|c: char| !c.is_ascii_alphanumeric()).next()?;
    if name != "Error" {
        return None;
    }
    Some(quick_xml::de::from_str(text).unwrap_or_default())
}

/// Parses an S3 or migration store error. An unrecognized body gives an empty code and message.
pub fn parse_error_body(body: &[u8]) -> StoreError {
    parse_s3_error(body).or_else(|| serde_json::from_slice(body).ok()).unwrap_or_default()
}

/// Builds the CompleteMultipartUpload request body from ETags by part number.
pub fn complete_request_body(parts: &BTreeMap<u32, String>) -> String {
    let mut out = String::from("<CompleteMultipartUpload xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">");
    for (number, etag) in parts {
        let etag = quick_xml::escape::escape(etag.as_str());
        let _ = write!(out, "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
    }
    out.push_str("</CompleteMultipartUpload>");
    out
}

/// The `xml` fuzz target. Parses arbitrary bytes as every response type, and checks that listed parts
/// round-trip through `complete_request_body`.
pub fn fuzz(body: &[u8]) {
    let _ = (
        parse::<InitiateMultipartUploadResult>(body),
        parse::<CompleteMultipartUploadResult>(body),
        parse::<ListBucketResult>(body),
        parse::<ListMultipartUploadsResult>(body),
    );
    let _ = parse_error_body(body);
    let Ok(page) = parse::<ListPartsResult>(body) else { return };
    let listed = etags(page);
    let reparsed = parse(complete_request_body(&listed).as_bytes()).expect("the request body is valid XML");
    assert_eq!(etags(reparsed), listed, "the request body must contain exactly the listed parts");
}

// Skip ETags that are not printable ASCII. Real ones contain no spaces, and the XML parser trims whitespace.
fn etags(page: ListPartsResult) -> BTreeMap<u32, String> {
    let valid = page.parts.into_iter().filter(|part| part.etag.bytes().all(|byte| byte.is_ascii_graphic()));
    valid.map(|part| (part.part_number, part.etag)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_s3_responses() {
        let parts = br#"<?xml version="1.0"?>
            <ListPartsResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Bucket>b</Bucket>
            <IsTruncated>true</IsTruncated><NextPartNumberMarker>2</NextPartNumberMarker>
            <Part><PartNumber>1</PartNumber><ETag>&quot;a&quot;</ETag><Size>5</Size></Part>
            <Part><PartNumber>2</PartNumber><ETag>"b"</ETag><Size>6</Size></Part></ListPartsResult>"#;
        let parts: ListPartsResult = parse(parts).unwrap();
        assert_eq!(
            (parts.parts.len(), parts.is_truncated, parts.next_part_number_marker),
            (2, true, Some(2))
        );
        assert_eq!(parts.parts[0].etag, "\"a\"");
        let none: ListMultipartUploadsResult = parse(
            b"<ListMultipartUploadsResult><IsTruncated>false</IsTruncated></ListMultipartUploadsResult>",
        )
        .unwrap();
        assert!(none.uploads.is_empty());
        assert!(
            parse::<InitiateMultipartUploadResult>(
                b"<InitiateMultipartUploadResult></InitiateMultipartUploadResult>"
            )
            .is_err()
        );
        assert!(parse::<InitiateMultipartUploadResult>(b"\xff").is_err());
    }

    #[test]
    fn distinguishes_errors_from_results() {
        let error = parse_s3_error(
            b"<?xml version=\"1.0\"?>\n<Error><Code>SlowDown</Code><Message>please</Message></Error>",
        )
        .unwrap();
        assert_eq!((&error.code[..], &error.message[..]), ("SlowDown", "please"));
        assert!(
            parse_s3_error(b"<CompleteMultipartUploadResult><ETag>e</ETag></CompleteMultipartUploadResult>")
                .is_none()
        );
        assert!(parse_s3_error(b"").is_none());
        assert!(parse_s3_error(b"<Error><broken").is_some());
    }

    #[test]
    fn fuzz_corpus_passes() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fuzz/corpus/xml");
        let entries = std::fs::read_dir(dir).unwrap();
        let paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        assert!(!paths.is_empty(), "{dir} is empty");
        for path in paths {
            // The test output then shows which file caused a panic.
            println!("{}", path.display());
            fuzz(&std::fs::read(path).unwrap());
        }
    }
}
