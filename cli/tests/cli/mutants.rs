//! `make up` starts the binary that these tests run, and that shares its libraries with the simulator.

use flotilla_types::mutants;

/// Returns whether the binary has a symbol for `name` in the module `mutants`.
fn has_symbol(binary: &str, name: &str) -> bool {
    binary.contains(&format!("14flotilla_types7mutants{}{name}", name.len()))
}

// The simulator's tests check that its binary has the symbol.
#[test]
fn binary_lacks_the_function_that_injects_a_bug() {
    let binary = std::fs::read(env!("CARGO_BIN_EXE_flotilla")).expect("the binary is readable");
    let binary = String::from_utf8_lossy(&binary);
    assert!(!mutants::ARE_COMPILED || has_symbol(&binary, "INJECTED"), "the search does not find symbols");
    assert!(!has_symbol(&binary, "inject"));
}
