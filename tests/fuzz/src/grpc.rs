//! Fuzzes what a listener does with a request before a handler decodes it: the framing of its messages, their
//! decompression, and its headers.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use flotilla_server::auth::{Access, Caller, Enforcement};
use flotilla_server::quota::ClientQuota;
use flotilla_server::{grpc_server, grpc_timeout};
use futures::{StreamExt, stream};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::Status;
use tonic::body::Body;

/// Runs one input. The low two bits of its first byte select the parser, and the others the size of the
/// frames in which the rest arrives.
pub fn run(data: &[u8]) {
    let Some((choice, input)) = data.split_first() else { return };
    let frame_bytes = usize::from(choice >> 2) + 1;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    match choice % 4 {
        0 => runtime.block_on(check_gzip(input, frame_bytes)),
        1 => runtime.block_on(check_etcd_stream(input, frame_bytes, false)),
        2 => runtime.block_on(check_etcd_stream(input, frame_bytes, true)),
        _ => check_headers(input),
    }
}

fn body(input: &[u8], frame_bytes: usize) -> Body {
    let frame = |data: &[u8]| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(data)));
    let frames: Vec<_> = input.chunks(frame_bytes).map(frame).collect();
    Body::new(StreamBody::new(stream::iter(frames)))
}

async fn check_gzip(input: &[u8], frame_bytes: usize) {
    let request = http::Request::builder().header("grpc-encoding", "gzip").body(body(input, frame_bytes));
    let quota = ClientQuota::standalone();
    let received = grpc_server::receive(request.expect("a valid request"), &quota).collect().await;
    assert_eq!(received.ok().map(|body| body.to_bytes().to_vec()), decompress(input));
}

/// The reference, which inflates each message at once. Returns `None` if any is truncated or corrupt.
fn decompress(mut input: &[u8]) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while let Some((flag, rest)) = input.split_first() {
        let (length, rest) = rest.split_first_chunk::<4>()?;
        let (contents, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        input = rest;
        if *flag != 1 {
            output.extend([&[*flag][..], &length[..], contents].concat());
            continue;
        }
        let mut decoder = GzDecoder::new(contents);
        let mut inflated = Vec::new();
        decoder.read_to_end(&mut inflated).ok()?;
        if !decoder.into_inner().is_empty() {
            return None;
        }
        output.push(0);
        output.extend(u32::try_from(inflated.len()).ok()?.to_be_bytes());
        output.extend(inflated);
    }
    Some(output)
}

async fn check_etcd_stream(input: &[u8], frame_bytes: usize, is_json: bool) {
    let read = |frame_bytes| {
        let messages = flotilla_etcd::read_watch_requests(body(input, frame_bytes), is_json);
        messages.map(Result::ok).collect::<Vec<_>>()
    };
    assert_eq!(read(frame_bytes).await, read(usize::MAX).await, "the messages depend on the frames");
}

/// Parses `input` as a timeout, and as the credential that one node forwards to another.
fn check_headers(input: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(input) else { return };
    let mut headers = HeaderMap::new();
    headers.insert("grpc-timeout", value);
    // A deadline must not overflow.
    let _ = grpc_timeout::of(&headers).map(|timeout| std::time::Instant::now() + timeout);
    let credential = String::from_utf8_lossy(input);
    let caller = Access::new(Enforcement::On).forwarded(&Caller::unrestricted(), &credential, None);
    assert!(caller.is_err(), "a relay without a certificate was trusted");
}
