//! Lists the gRPC methods in the `.proto` files, so that a test can check that it covers all of them.

use std::fs;
use std::path::Path;

/// A method.
#[derive(Debug)]
pub struct Method {
    /// `/package.Service/Method`.
    pub path: String,
    /// What it takes and what it answers, as the generated types are called: `kv_v1::ScanRequest`.
    pub messages: [String; 2],
}

/// Every method of every service.
pub fn methods() -> Vec<Method> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/proto");
    let files = fs::read_dir(folder).expect("the directory of the .proto files");
    let texts = files.map(|file| fs::read_to_string(file.expect("a file").path()).expect("a .proto file"));
    let found: Vec<Method> = texts.flat_map(|text| methods_of(&text)).collect();
    assert!(!found.is_empty(), "the .proto files offer nothing: are they written in another way now?");
    found
}

fn methods_of(text: &str) -> Vec<Method> {
    let (mut package, mut service, mut found) = ("", "", Vec::new());
    for line in text.lines() {
        let code = line.split("//").next().unwrap_or_default();
        let words = code.split(|c: char| !c.is_alphanumeric() && c != '.' && c != '_');
        let words: Vec<&str> = words.filter(|word| !["", "stream"].contains(word)).collect();
        match words[..] {
            ["package", name] => package = name,
            ["service", name] => service = name,
            ["rpc", method, takes, "returns", gives] => {
                let module = package.trim_start_matches("flotilla.").replace('.', "_");
                let messages = [takes, gives].map(|message| format!("{module}::{message}"));
                found.push(Method { path: format!("/{package}.{service}/{method}"), messages });
            }
            ["rpc", ..] => panic!("a method over several lines: {line}"),
            _ => {}
        }
    }
    found
}

#[test]
fn a_method_is_found_whatever_it_streams() {
    let text = "package flotilla.x.v1; // rpc No(A) returns (B);\nservice S {\n  rpc M(stream A) returns (stream B);\n}";
    let found = methods_of(text);
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].path, "/flotilla.x.v1.S/M");
    assert_eq!(found[0].messages, ["x_v1::A", "x_v1::B"]);
}
