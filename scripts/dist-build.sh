#!/usr/bin/env bash
# Builds TARGET/dist/flotilla with profile-guided optimisation, for `make dist` and `make bench`. It compiles
# an instrumented binary, trains it with an optimised flotilla-lab, and compiles again with the profile.
#
#   scripts/dist-build.sh TARGET [CARGO_FLAGS...]
#   scripts/dist-build.sh --check     only finds or installs llvm-profdata
#
# The profile is reused until the instrumented binary changes. Delete TARGET/pgo to train again.
# RocksDB is compiled with -O2, unless ROCKSDB_LIB_DIR names the directory of another librocksdb.a.

set -euo pipefail

HOST=$(rustc -vV | sed -n 's/^host: //p')
PROFDATA=$(rustc --print sysroot)/lib/rustlib/$HOST/bin/llvm-profdata
[ -x "$PROFDATA" ] || PROFDATA=$(scripts/tool.sh llvm-profdata)
[ "$*" != --check ] || exit 0

TARGET=$(realpath -m "${1:?usage: scripts/dist-build.sh TARGET [CARGO_FLAGS...]}")
shift
# The version marks uncommitted changes, which cli/build.rs cannot watch cheaply.
COMMIT=${FLOTILLA_COMMIT:-$([ ! -e .git ] || git describe --always --abbrev=9 --exclude='*' --dirty=.dirty)}
readonly TARGET HOST PROFDATA COMMIT CARGO_FLAGS=("$@")
readonly BUILT=$TARGET/$HOST/dist/flotilla LAB=$TARGET/release/flotilla-lab PGO=$TARGET/pgo

cargo build --release --bin flotilla-lab --target-dir "$TARGET" "${CARGO_FLAGS[@]}"

ROCKSDB_LIB_DIR=${ROCKSDB_LIB_DIR:-$(scripts/rocksdb.sh 2)}
export ROCKSDB_LIB_DIR

# build FLAG...: adds to the rustflags of .cargo/config.toml. Cargo keeps the output for each set of flags.
# The explicit --target keeps them away from build scripts and procedural macros, which both builds share.
# Both builds need the same cargo profile and features, because the names of the symbols depend on those.
build() {
    cargo build --profile dist --bin flotilla --target "$HOST" --target-dir "$TARGET" "${CARGO_FLAGS[@]}" \
        --config "target.$HOST.rustflags=[$(printf '"%s",' "$@")]"
}

# A node ends with _exit, which skips the exit handler that writes the profile.
cc -c -fPIC -x c -o "$TARGET/pgo-exit.o" - <<'EOF'
int __llvm_profile_write_file(void);
void __real__exit(int);
void __wrap__exit(int code) { __llvm_profile_write_file(); __real__exit(code); }
EOF

# The fixed version keeps the profile valid after a commit that changes no code. Luau, which is C++, is not
# profiled and need not be optimised yet. LLVM's default has too few counters for indirect calls.
FLOTILLA_COMMIT=training CXXFLAGS="${CXXFLAGS-} -O0" \
    build "-Cprofile-generate=$PGO" -Cllvm-args=-vp-counters-per-site=4 \
    -Clink-arg=-Wl,--wrap=_exit "-Clink-arg=$TARGET/pgo-exit.o"

if ! cmp -s "$BUILT" "$PGO/trained"; then
    rm -rf "$PGO"
    scripts/dist-train.sh "$BUILT" "$LAB" "$PGO/training"
    "$PROFDATA" merge --output "$PGO/merged" "$PGO"/training/*.profraw
    # A new profile gets a new name, so that cargo compiles every crate again.
    mv "$PGO/merged" "$PGO/$(sha256sum "$PGO/merged" | cut -c 1-16).profdata"
    cp "$BUILT" "$PGO/trained"
    rm -rf "$PGO/training"
fi

FLOTILLA_COMMIT=$COMMIT build "-Cprofile-use=$(echo "$PGO"/*.profdata)"
if grep -qF 7mutants8INJECTED "$BUILT"; then
    echo "dist: $BUILT contains the simulator's injected bugs; do not select flotilla-sim or --workspace" >&2
    exit 1
fi
install -C -D -t "$TARGET/dist" "$BUILT" "$LAB"
