#!/usr/bin/env bash
# Packages the Rust client and its dependencies, and builds a new project against the packages. Cargo runs
# outside the workspace, so the project has neither our compiler flags nor our lock file.

set -euo pipefail
workspace=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
readonly CRATES=(flotilla-{types,tls,resources,env,messages,proto,client})

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cp "$workspace/rust-toolchain.toml" .
export CARGO_TARGET_DIR=$work/target
unset RUSTFLAGS

# The project compiles the same files as the verification would.
cargo package --manifest-path "$workspace/Cargo.toml" --no-verify --allow-dirty "${CRATES[@]/#/--package=}"
cargo new --quiet --vcs none project
cat >>project/Cargo.toml <<'END'
flotilla-client = "*"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }

[patch.crates-io]
END
for crate in "${CRATES[@]}"; do
    mkdir "$crate"
    tar -xf target/package/"$crate"-[0-9]*.crate -C "$crate" --strip-components 1
    echo "$crate.path = '../$crate'" >>project/Cargo.toml
done
awk '/^```/ { inside = !inside; next } inside' flotilla-client/README.md >project/src/main.rs
cargo build --manifest-path project/Cargo.toml
if grep -E '^name = ".*(rocksdb|openraft)' project/Cargo.lock; then
    echo "test-crates: the client depends on these crates of the server" >&2
    exit 1
fi
echo "test-crates: passed"
