#!/usr/bin/env bash
# Builds the simulation for long runs, into TARGET/night/flotilla-sim: optimised at link time, and by a profile of some seeds. Its time goes
# to thousands of small functions, so this is what makes it faster. Seeds take the same course as in any other build. The switches of the
# planted bugs are in it, all off, so that a night can first show that it would find them.
#
#   scripts/night-build.sh TARGET [CARGO_FLAGS...]     TARGET has an ordinary build, whose RocksDB is used again
#
# The profile needs the llvm-profdata of rustc's LLVM: the one that LLVM_PROFDATA names, or rustup's, which is installed if need be.
# It is kept in TARGET/night/seeds.profdata and serves for changed code, too, less well with time: remove it to have a new one made.
# If one of the seeds that make it fails, so does this script.

set -euo pipefail

TARGET=$(realpath "${1:?usage: scripts/night-build.sh TARGET [CARGO_FLAGS...]}")
shift
HOST=$(rustc -vV | sed -n 's/^host: //p')
readonly TARGET HOST CARGO_FLAGS=("$@")
readonly NIGHT="$TARGET/night"
readonly BUILT="$NIGHT/$HOST/release/flotilla-sim" PROFILE="$NIGHT/seeds.profdata"
readonly PROFDATA="${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$HOST/bin/llvm-profdata}"
# So many seeds make the profile.
readonly SEEDS=40

rocksdb=$(ls -t "$TARGET"/release/build/librocksdb-sys-*/out/librocksdb.a 2>/dev/null | sed -n 1p) ||
    { echo "night: $TARGET has no RocksDB: run 'make build' first" >&2 && exit 2; }
export ROCKSDB_LIB_DIR="${rocksdb%/*}" ROCKSDB_STATIC=1 CARGO_TARGET_DIR="$NIGHT"
export CARGO_PROFILE_RELEASE_LTO=thin CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1
export CARGO_PROFILE_RELEASE_INCREMENTAL=false CARGO_PROFILE_RELEASE_DEBUG=false

# build [FLAG [LAST_FLAGS...]]: with one more flag for rustc, and some for its last step alone, which makes all machine code. Naming the
# target keeps them away from build scripts and macros.
build() {
    scripts/progress.sh cargo rustc --release -p flotilla-sim --bin flotilla-sim --features planted --target "$HOST" "${CARGO_FLAGS[@]}" \
        --config "target.$HOST.rustflags=['--cfg=tokio_unstable'${1:+, '$1'}]" -- "${@:2}"
}

has_profdata() {
    command -v "$PROFDATA" >/dev/null
}

if [ ! -f "$PROFILE" ] && { has_profdata || { rustup component add llvm-tools && has_profdata; }; }; then
    build "-Cprofile-generate=$NIGHT/counts"
    rm -rf "$NIGHT/counts"
    # Every seed warns that it could not count the targets of all indirect calls; those of the frequent ones are enough.
    "$BUILT" --from 1 --seeds "$SEEDS" --no-shrink --pages "$NIGHT/counts/pages" 2>&1 | sed '/Running out of static counters/d'
    "$PROFDATA" merge --output "$PROFILE.new" "$NIGHT"/counts/*.profraw && mv "$PROFILE.new" "$PROFILE"
fi
if [ -f "$PROFILE" ]; then
    # What is hot lies close together.
    build "-Cprofile-use=$PROFILE" -Cllvm-args=-enable-split-machine-functions -Cllvm-args=-enable-ext-tsp-block-placement \
        -Clink-arg=-Wl,-z,keep-text-section-prefix
else
    echo "night: no profile could be made with $PROFDATA: there will be fewer seeds a minute. LLVM_PROFDATA names another one" >&2
    build
fi
# One that is the same stays: a night may be running it.
install -C "$BUILT" "$NIGHT/flotilla-sim"
