#!/usr/bin/env bash
# Builds the simulator for long runs into TARGET/soak/flotilla-sim, with LTO and profile-guided optimisation, which
# about double the seeds per minute. The injected bugs are compiled in and switched off, so that a soak run can first
# show that it finds them.
#
#   scripts/soak-build.sh TARGET [CARGO_FLAGS...]
#
# The profile needs the llvm-profdata of rustc's LLVM: the one that LLVM_PROFDATA names, or else rustup's, which is
# installed if necessary. The profile is kept in TARGET/soak/seeds.profdata and reused for changed code; delete it to
# have a new one made. If one of the training seeds fails, so does this script.

set -euo pipefail

TARGET=$(realpath -m "${1:?usage: scripts/soak-build.sh TARGET [CARGO_FLAGS...]}")
shift
HOST=$(rustc -vV | sed -n 's/^host: //p')
readonly TARGET HOST CARGO_FLAGS=("$@")
readonly SOAK="$TARGET/soak"
readonly BUILT="$SOAK/$HOST/release/flotilla-sim" PROFILE="$SOAK/seeds.profdata"
readonly PROFDATA="${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$HOST/bin/llvm-profdata}"
# The number of training seeds.
readonly SEEDS=40

export CARGO_TARGET_DIR="$SOAK"
export CARGO_PROFILE_RELEASE_LTO=thin CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1
export CARGO_PROFILE_RELEASE_DEBUG=false

# build [FLAG [LAST_FLAGS...]]: with one more flag for rustc, and some for its last step alone, which makes all machine code. Naming the
# target keeps them away from build scripts and macros.
build() {
    cargo rustc --release -p flotilla-sim --bin flotilla-sim --features mutants --target "$HOST" "${CARGO_FLAGS[@]}" \
        --config "target.$HOST.rustflags=['--cfg=tokio_unstable'${1:+, '$1'}]" -- "${@:2}"
}

has_profdata() {
    command -v "$PROFDATA" >/dev/null
}

if [ ! -f "$PROFILE" ] && { has_profdata || { rustup component add llvm-tools && has_profdata; }; }; then
    build "-Cprofile-generate=$SOAK/counts"
    rm -rf "$SOAK/counts"
    # Every seed warns that it could not count the targets of all indirect calls; those of the frequent ones are enough.
    "$BUILT" --from 1 --seeds "$SEEDS" --no-shrink --pages "$SOAK/counts/pages" 2>&1 | sed '/Running out of static counters/d'
    "$PROFDATA" merge --output "$PROFILE.new" "$SOAK"/counts/*.profraw && mv "$PROFILE.new" "$PROFILE"
fi
if [ -f "$PROFILE" ]; then
    # What is hot lies close together.
    build "-Cprofile-use=$PROFILE" -Cllvm-args=-enable-split-machine-functions -Cllvm-args=-enable-ext-tsp-block-placement \
        -Clink-arg=-Wl,-z,keep-text-section-prefix
else
    echo "soak: no profile could be made with $PROFDATA: there will be fewer seeds a minute. LLVM_PROFDATA names another one" >&2
    build
fi
# One that is the same stays: a soak may be running it.
install -C "$BUILT" "$SOAK/flotilla-sim"
