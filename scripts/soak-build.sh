#!/usr/bin/env bash
# Builds the simulator for long runs into TARGET/soak/flotilla-sim, with LTO and profile-guided optimisation,
# which roughly double the seeds per minute. The mutants (injected bugs) are compiled in but disabled, so that
# a soak run can first show that the simulator detects them.
#
#   scripts/soak-build.sh TARGET [CARGO_FLAGS...]
#
# Profiling needs the same llvm-profdata as `make dist`. The profile is kept in TARGET/soak/seeds.profdata and
# reused after code changes; delete it to generate a new one. The script fails if a training seed fails.

set -euo pipefail

TARGET=$(realpath -m "${1:?usage: scripts/soak-build.sh TARGET [CARGO_FLAGS...]}")
shift
HOST=$(rustc -vV | sed -n 's/^host: //p')
readonly TARGET HOST CARGO_FLAGS=("$@")
readonly SOAK="$TARGET/soak"
readonly BUILT="$SOAK/$HOST/release/flotilla-sim" PROFILE="$SOAK/seeds.profdata"
PROFDATA=$(rustc --print sysroot)/lib/rustlib/$HOST/bin/llvm-profdata
# The number of training seeds.
readonly SEEDS=40

export CARGO_TARGET_DIR="$SOAK"
export CARGO_PROFILE_RELEASE_LTO=thin CARGO_PROFILE_RELEASE_OPT_LEVEL=3

# build [FLAG [FINAL_FLAGS...]]: passes FLAG to rustc for every crate, and FINAL_FLAGS only for the binary,
# where LTO generates all machine code. The explicit --target keeps FLAG away from build scripts and
# procedural macros.
build() {
    cargo rustc --release -p flotilla-sim --bin flotilla-sim \
        --target "$HOST" "${CARGO_FLAGS[@]}" \
        --config "target.$HOST.rustflags=['--cfg=tokio_unstable'${1:+, '$1'}]" -- "${@:2}"
}

if [ ! -f "$PROFILE" ] && { [ -x "$PROFDATA" ] || PROFDATA=$(scripts/tool.sh llvm-profdata); }; then
    build "-Cprofile-generate=$SOAK/counts"
    rm -rf "$SOAK/counts"
    # Filter out LLVM's warning that it cannot count all indirect call targets. The frequent ones suffice.
    "$BUILT" --from 1 --seeds "$SEEDS" --no-shrink 2>&1 |
        sed '/Running out of static counters/d'
    "$PROFDATA" merge --output "$PROFILE.new" "$SOAK"/counts/*.profraw && mv "$PROFILE.new" "$PROFILE"
fi
if [ -f "$PROFILE" ]; then
    # Split hot code from cold code and lay it out contiguously, for instruction cache locality.
    build "-Cprofile-use=$PROFILE" -Cllvm-args=-enable-split-machine-functions \
        -Cllvm-args=-enable-ext-tsp-block-placement \
        -Clink-arg=-Wl,-z,keep-text-section-prefix
else
    echo "soak: llvm-profdata is missing, so the simulator will be slower;" \
        "install it with: rustup component add llvm-tools" >&2
    build
fi
# -C leaves an identical binary in place, because a soak run may be executing it.
install -C "$BUILT" "$SOAK/flotilla-sim"
