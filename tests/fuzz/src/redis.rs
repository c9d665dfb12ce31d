//! Fuzzes the parser of Redis requests, which reads the bytes of clients that have not authenticated yet.

use bytes::Bytes;
use flotilla_redis::parser::{Parser, ProtocolError, REQUEST_BYTES_MAX, Sender, request_bytes};

/// Parses `data` at once and in chunks, and checks that the results agree and survive a round trip. The first
/// byte selects the size of the chunks and whether the client has authenticated.
pub fn run(data: &[u8]) {
    let Some((choice, input)) = data.split_first() else { return };
    let sender = if choice & 1 == 1 { Sender::Authenticated } else { Sender::Anonymous };
    let chunk_bytes = usize::from(choice >> 1) + 1;
    let whole = parse(input, usize::MAX, sender);
    assert_eq!(whole, parse(input, chunk_bytes, sender), "the result depends on the chunks");
    let mut encoded = Vec::new();
    for request in &whole.0 {
        encoded.extend(format!("*{}\r\n", request.len()).bytes());
        for argument in request {
            encoded.extend([format!("${}\r\n", argument.len()).as_bytes(), argument, b"\r\n"].concat());
        }
    }
    assert_eq!(
        parse(&encoded, chunk_bytes, Sender::Authenticated),
        (whole.0, None),
        "the requests changed in a round trip"
    );
}

/// Returns the requests in `input` up to the first error, and that error.
fn parse(input: &[u8], chunk_bytes: usize, sender: Sender) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
    let mut parser = Parser::default();
    let mut requests = Vec::new();
    for mut chunk in input.chunks(chunk_bytes) {
        while let Some(result) = parser.parse(&mut chunk, sender).transpose() {
            match result {
                Ok(request) => {
                    assert!(!request.is_empty() && request_bytes(&request) <= REQUEST_BYTES_MAX);
                    assert_eq!(parser.announced_bytes(), 0, "a part of the request was kept");
                    requests.push(request);
                }
                Err(error) => return (requests, Some(error)),
            }
        }
        assert!(chunk.is_empty(), "the parser stopped without a request");
        assert!(parser.announced_bytes() <= 2 * REQUEST_BYTES_MAX);
    }
    (requests, None)
}
