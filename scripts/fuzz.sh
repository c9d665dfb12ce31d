#!/usr/bin/env bash
# Runs libFuzzer on the decoders and state machines in tests/fuzz. Each target starts from the checked-in
# corpus and the inputs of earlier runs. `make test` only replays the checked-in corpus, without this script.
#
#   scripts/fuzz.sh [seconds for each target, default 10] [target ...]
#
# Crashing inputs are saved in target/fuzz. After fixing the bug, add the input to
# tests/fuzz/corpus/<target>/ under a name that describes the bug.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

seconds=${1:-10}
shift || true
case $seconds in
    '' | *[!0-9]*)
        echo "fuzz: '$seconds' is not a number of seconds; usage: scripts/fuzz.sh [seconds] [target ...]" >&2
        exit 2
        ;;
esac

# shellcheck disable=SC2046
[ $# -gt 0 ] || set -- $(ls tests/fuzz/corpus)
for name in "$@"; do
    [ -d "tests/fuzz/corpus/$name" ] || {
        echo "fuzz: '$name' is not a target; the targets are the directories in tests/fuzz/corpus" >&2
        exit 2
    }
done

# Cargo keeps the output of each workspace wrapper apart, so this does not replace the build of `make test`.
RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/rustc-fuzz-wrapper \
    cargo build --workspace --example libfuzzer --features flotilla-fuzz/libfuzzer

target=${CARGO_TARGET_DIR:-target}
output=$target/fuzz
# Some targets create and delete thousands of small files per second, so prefer tmpfs.
[ ! -w /dev/shm ] || export TMPDIR=${TMPDIR:-/dev/shm}

failed=()
for name in "$@"; do
    mkdir -p "$output/corpus/$name"
    log=$output/$name.log
    # libFuzzer writes new inputs only to the first corpus directory, so the checked-in corpus is unchanged.
    if FUZZ_TARGET=$name "$target/debug/examples/libfuzzer" "$output/corpus/$name" "tests/fuzz/corpus/$name" \
        -max_total_time="$seconds" -timeout=10 -rss_limit_mb=2048 -max_len=4096 -use_value_profile=1 \
        -artifact_prefix="$output/$name-" >"$log" 2>&1; then
        echo "fuzz: $name: $(grep -ao 'Done [0-9]* runs' "$log" | tail -n 1 || true), no failures"
    else
        failed+=("$name")
        grep -a -e 'panicked at' -A 1 -e 'SUMMARY' -e 'Test unit written' "$log" >&2 || tail -n 20 "$log" >&2
    fi
done
if [ ${#failed[@]} -gt 0 ]; then
    echo "fuzz: FAILED: ${failed[*]}; the inputs and logs are in $output" >&2
    exit 1
fi
echo "fuzz: $# targets, no failures"
