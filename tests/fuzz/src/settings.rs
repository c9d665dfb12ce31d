//! Fuzzes the parsing and validation of the node settings.

use flotilla_node::NodeSettings;

/// Parses `data` as TOML and checks that any validation error names the field and the problem.
pub fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(settings) = toml::from_str::<NodeSettings>(text) else { return };
    if let Err(error) = settings.validate() {
        assert!(!error.field.is_empty() && !error.problem.is_empty(), "{error} in {text:?}");
    }
}
