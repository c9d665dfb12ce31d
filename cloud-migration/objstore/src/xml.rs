//! The little XML that S3 speaks.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Deserialize;
use serde::de::DeserializeOwned;

/// An error, as stores write it.
#[derive(Deserialize, Debug, Default, Clone)]
#[serde(default)]
pub struct StoreError {
    /// A word for programs.
    #[serde(rename = "Code", alias = "code")]
    pub code: String,
    /// For people.
    #[serde(rename = "Message", alias = "message")]
    pub message: String,
}

/// The answer to CreateMultipartUpload.
#[derive(Deserialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub struct InitiateMultipartUploadResult {
    /// What the store calls the upload.
    pub upload_id: String,
}

/// The answer to CompleteMultipartUpload.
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
    /// The parts.
    #[serde(rename = "Part", default)]
    pub parts: Vec<ListedPart>,
    /// Whether there are more.
    #[serde(default)]
    pub is_truncated: bool,
    /// After which part the next page begins.
    #[serde(default)]
    pub next_part_number_marker: Option<u32>,
}

/// One part at the store.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct ListedPart {
    /// Its number, from 1.
    pub part_number: u32,
    /// Its ETag.
    #[serde(rename = "ETag", default)]
    pub etag: String,
    /// Its length.
    #[serde(default)]
    pub size: u64,
}

/// One page of ListObjectsV2.
#[derive(Deserialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub struct ListBucketResult {
    /// The objects.
    #[serde(rename = "Contents", default)]
    pub objects: Vec<ListedObject>,
    /// Whether there are more.
    #[serde(default)]
    pub is_truncated: bool,
    /// Where the next page begins.
    #[serde(default)]
    pub next_continuation_token: Option<String>,
}

/// One object at the store.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct ListedObject {
    /// Its key.
    pub key: String,
    /// Its length.
    #[serde(default)]
    pub size: u64,
    /// Its ETag.
    #[serde(rename = "ETag", default)]
    pub etag: String,
}

/// One page of ListMultipartUploads.
#[derive(Deserialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub struct ListMultipartUploadsResult {
    /// The uploads.
    #[serde(rename = "Upload", default)]
    pub uploads: Vec<ListedUpload>,
    /// Whether there are more.
    #[serde(default)]
    pub is_truncated: bool,
    /// Where the next page begins: a key, ...
    #[serde(default)]
    pub next_key_marker: Option<String>,
    /// ... and one of its uploads.
    #[serde(default)]
    pub next_upload_id_marker: Option<String>,
}

/// One unfinished upload at the store.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct ListedUpload {
    /// The object it is to become.
    pub key: String,
    /// What the store calls it.
    pub upload_id: String,
}

/// Reads an answer whose root is of this type.
pub fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    let text = std::str::from_utf8(body).map_err(|_| "it is no text".to_owned())?;
    quick_xml::de::from_str(text).map_err(|error| format!("it is no XML of that kind: {error}"))
}

/// Reads an error of S3, if the root says that it is one.
pub fn parse_s3_error(body: &[u8]) -> Option<StoreError> {
    let text = std::str::from_utf8(body).ok()?;
    let root = text.split('<').find(|tag| tag.starts_with(|c: char| c.is_ascii_alphabetic()))?;
    let name = root.split(|c: char| !c.is_ascii_alphanumeric()).next()?;
    if name != "Error" {
        return None;
    }
    Some(quick_xml::de::from_str(text).unwrap_or_default())
}

/// Reads an error of S3, or a migration store's (JSON).
pub fn parse_error_body(body: &[u8]) -> StoreError {
    parse_s3_error(body).or_else(|| serde_json::from_slice(body).ok()).unwrap_or_default()
}

/// What completes an upload.
pub fn complete_request_body(parts: &BTreeMap<u32, String>) -> String {
    let mut out = String::from("<CompleteMultipartUpload xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">");
    for (number, etag) in parts {
        let etag = quick_xml::escape::escape(etag.as_str());
        let _ = write!(out, "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
    }
    out.push_str("</CompleteMultipartUpload>");
    out
}

/// The fuzz target `xml`: any bytes, read as every answer there is. What completes an upload must name its parts as the
/// store listed them.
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
    let reparsed = parse(complete_request_body(&listed).as_bytes()).expect("what completes an upload is XML");
    assert_eq!(etags(reparsed), listed, "an upload is completed with the parts that the store listed");
}

// An ETag has no spaces, and a reader of XML drops those at its ends.
fn etags(page: ListPartsResult) -> BTreeMap<u32, String> {
    let valid = page.parts.into_iter().filter(|part| part.etag.bytes().all(|byte| byte.is_ascii_graphic()));
    valid.map(|part| (part.part_number, part.etag)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_s3_responses() {
        let parts = br#"<?xml version="1.0"?><ListPartsResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Bucket>b</Bucket>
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
            // Shown if it panics.
            println!("{}", path.display());
            fuzz(&std::fs::read(path).unwrap());
        }
    }
}
