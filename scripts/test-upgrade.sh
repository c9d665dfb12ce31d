#!/usr/bin/env bash
# Tests a rolling upgrade from this source to a made-up next release, and then tests those tests.
#
#   scripts/test-upgrade.sh TARGET [CHAOS_FLAGS...]
#
# The next release is a copy of the source with tests/compat/next-release.patch, built in TARGET/next-release.
# It has one gated change, and REMOVE_GATE=1 removes the gate. The replay of the recorded logs and a chaos run
# of both builds must pass with the gate, and must both report the divergence without it.

set -euo pipefail

TARGET=$(realpath -m "${1:?usage: scripts/test-upgrade.sh TARGET [CHAOS_FLAGS...]}")
shift
readonly TARGET NEXT="$TARGET/next-release" CHAOS_FLAGS=("$@")
readonly TESTS=(--workspace --test compat --test cli)

cargo build "${TESTS[@]}" --test lab

# With the same modification times and the same wrapper, cargo compiles only what the patch affects.
rm -rf "$NEXT"
mkdir -p "$NEXT/target"
{ git ls-files -z --cached --others --exclude-standard && printf '.tools/rocksdb.toml\0'; } |
    xargs -0 cp -a --parents -t "$NEXT"
cp -a "$TARGET/debug" "$NEXT/target"
patch -d "$NEXT" -p1 <tests/compat/next-release.patch
export RUSTC_WORKSPACE_WRAPPER="${RUSTC_WORKSPACE_WRAPPER:-$PWD/scripts/rustc-wrapper}"
export CARGO_TARGET_DIR="$NEXT/target"
cd "$NEXT"

replay() {
    cargo test "${TESTS[@]}" replay::
}

chaos() {
    "$TARGET/debug/flotilla-lab" chaos --old-binary "$TARGET/debug/flotilla" \
        --binary "$NEXT/target/debug/flotilla" --dir "$NEXT" --clients 16 --rate 500 "${CHAOS_FLAGS[@]}"
}

# fails_without_gate TEST PATTERN: runs TEST without the gate, and expects a failure that prints PATTERN.
fails_without_gate() {
    if REMOVE_GATE=1 "$1" >"$1.log" 2>&1 || ! grep -m 1 -E "$2" "$1.log" | cut -c 1-300; then
        echo "test-upgrade: the $1 test did not detect the removed gate; see $NEXT/$1.log" >&2
        exit 1
    fi
}

replay
fails_without_gate replay 'this build diverges'
chaos 2>&1 | tee gated.log
grep -q 'only the gated write of a batch is refused' gated.log
grep -q 'the old build refuses to start' gated.log
fails_without_gate chaos 'VIOLATION upgrade: .*DIFFER'
echo "test-upgrade: both tests pass with the gate and fail without it"
