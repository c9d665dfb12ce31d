//! The JSON form of the etcd API's messages and errors.
//!
//! It is protobuf's JSON mapping: bytes are base64, 64-bit numbers are strings, and default values are left
//! out. Responses have the field names of the `.proto` files. Requests may also use camel case, and their
//! unknown fields are ignored.

use std::sync::LazyLock;

use bytes::Bytes;
use flotilla_etcd_messages::DESCRIPTORS;
use http::StatusCode;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions,
};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::error::{DETAIL_METADATA, refused};

/// The most bytes of a parser's message that an error repeats. The message may quote the request.
const QUOTED_BYTES_MAX: usize = 256;

pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the build script wrote valid descriptors"));

fn descriptor(name: &str) -> Result<MessageDescriptor, Status> {
    POOL.get_message_by_name(name).ok_or_else(|| Status::internal(format!("there is no message {name}")))
}

pub(crate) fn malformed(error: &serde_json::Error) -> Status {
    let text = error.to_string();
    let text = &text[..text.floor_char_boundary(QUOTED_BYTES_MAX)];
    let message = format!("the request's JSON is not valid (keys and values must be base64): {text}");
    refused(Code::InvalidArgument, message)
}

/// Converts `json` into the protobuf encoding of the message with the full name `name`. No JSON at all stands
/// for the empty message.
///
/// # Errors
/// Returns `INVALID_ARGUMENT` unless `json` is one such message, and `INTERNAL` for an unknown name.
pub fn decode(name: &str, json: &[u8]) -> Result<Bytes, Status> {
    if json.trim_ascii().is_empty() {
        return Ok(Bytes::new());
    }
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut parser = serde_json::Deserializer::from_slice(json);
    let message = DynamicMessage::deserialize_with_options(descriptor(name)?, &mut parser, &options);
    let message = message.and_then(|message| parser.end().map(|()| message));
    Ok(message.map_err(|error| malformed(&error))?.encode_to_vec().into())
}

/// Converts the protobuf encoding of the message with the full name `name` into JSON.
///
/// # Errors
/// Returns `INTERNAL` if the name is unknown, or `protobuf` is not such a message.
pub fn encode(name: &str, protobuf: Bytes) -> Result<Vec<u8>, Status> {
    let failed =
        |error: &dyn std::error::Error| Status::internal(format!("cannot write {name} as JSON: {error}"));
    let message = DynamicMessage::decode(descriptor(name)?, protobuf).map_err(|error| failed(&error))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut serializer = serde_json::Serializer::new(Vec::new());
    message.serialize_with_options(&mut serializer, &options).map_err(|error| failed(&error))?;
    Ok(serializer.into_inner())
}

/// Returns the body that reports `status`. etcd's releases differ in whether the text is in `error` or in
/// `message`, so it has both.
pub(crate) fn error(status: &Status) -> Value {
    let mut body =
        json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() });
    if let Some(detail) = status.metadata().get(DETAIL_METADATA).and_then(|detail| detail.to_str().ok()) {
        body["detail"] = detail.into();
    }
    body
}

/// Returns the line with which `status` ends a streamed response.
pub(crate) fn stream_error(status: &Status) -> Value {
    let code = status.code() as i32;
    let http = http_status(status.code());
    json!({ "error": {
        "grpc_code": code,
        "code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason(),
        "message": status.message(),
    } })
}

/// Returns the HTTP status that `google.rpc.Code` specifies for `code`.
pub(crate) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
