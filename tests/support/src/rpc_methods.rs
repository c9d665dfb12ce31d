//! Lists the gRPC methods in the `.proto` files, so that a test can check that it covers all of them.

use std::fs;
use std::path::Path;

/// A gRPC method.
#[derive(Debug)]
pub struct Method {
    /// The request path: `/package.Service/Method`.
    pub path: String,
    /// The generated request and response types, such as `kv_v1::ScanRequest`.
    pub messages: [String; 2],
}

/// Returns all methods of all services.
pub fn methods() -> Vec<Method> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/proto");
    let files = fs::read_dir(dir).expect("the directory of the .proto files");
    let texts = files.map(|file| fs::read_to_string(file.expect("a file").path()).expect("a .proto file"));
    let found: Vec<Method> = texts.flat_map(|text| parse_methods(&text)).collect();
    assert!(!found.is_empty(), "found no methods in the .proto files; has their format changed?");
    found
}

fn parse_methods(text: &str) -> Vec<Method> {
    let mut package = "";
    let mut service = "";
    let mut found = Vec::new();
    for line in text.lines() {
        let code = line.split("//").next().unwrap_or_default();
        let tokens = code.split(|c: char| !c.is_alphanumeric() && c != '.' && c != '_');
        let tokens: Vec<&str> = tokens.filter(|token| !["", "stream"].contains(token)).collect();
        match tokens[..] {
            ["package", name] => package = name,
            ["service", name] => service = name,
            ["rpc", method, request, "returns", response] => {
                let module = package.trim_start_matches("flotilla.").replace('.', "_");
                let messages = [request, response].map(|message| format!("{module}::{message}"));
                found.push(Method { path: format!("/{package}.{service}/{method}"), messages });
            }
            ["rpc", ..] => panic!("an rpc declaration must fit on one line: {line}"),
            _ => {}
        }
    }
    found
}

#[test]
fn parses_streaming_methods_and_skips_comments() {
    let text = "package flotilla.x.v1; // rpc No(A) returns (B);\n\
        service S {\n  rpc M(stream A) returns (stream B);\n}";
    let found = parse_methods(text);
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].path, "/flotilla.x.v1.S/M");
    assert_eq!(found[0].messages, ["x_v1::A", "x_v1::B"]);
}
