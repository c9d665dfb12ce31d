#!/usr/bin/env bash
# Runs libFuzzer on the decoders and state machines in tests/fuzz. Each target starts from the checked-in
# corpus and the inputs of earlier runs. `make test` only replays the checked-in corpus, without this script.
#
#   scripts/fuzz.sh [seconds for each target, default 10] [target ...]
#
# Crashing inputs are saved in tests/fuzz/libfuzzer/artifacts. After fixing the bug, add the input to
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

if ! cargo fuzz --version >/dev/null 2>&1; then
    echo "fuzz: cargo-fuzz is not installed: cargo install --locked cargo-fuzz" >&2
    exit 1
fi

root=$PWD
target=${CARGO_TARGET_DIR:-$root/target}
# Some targets create and delete thousands of small files per second, so prefer tmpfs.
[ ! -w /dev/shm ] || export TMPDIR=${TMPDIR:-/dev/shm}

export CARGO_TARGET_DIR=$target/fuzz
fuzz_dir=$root/tests/fuzz/libfuzzer
# Start from the dependency versions that the product is built with; cargo adds libfuzzer-sys.
cp Cargo.lock "$fuzz_dir/Cargo.lock"
cd tests/fuzz
cargo fuzz build --fuzz-dir "$fuzz_dir" -s none
[ $# -gt 0 ] || read -r -a all_targets <<<"$(cargo fuzz list --fuzz-dir "$fuzz_dir" | tr '\n' ' ')"
[ $# -gt 0 ] || set -- "${all_targets[@]}"

failed=()
for name in "$@"; do
    mkdir -p "$CARGO_TARGET_DIR/corpus/$name" "corpus/$name"
    log=$CARGO_TARGET_DIR/$name.log
    # libFuzzer writes new inputs only to the first corpus directory, so the checked-in corpus is unchanged.
    if cargo fuzz run --fuzz-dir "$fuzz_dir" -s none "$name" "$CARGO_TARGET_DIR/corpus/$name" "corpus/$name" \
        -- -max_total_time="$seconds" -timeout=10 -rss_limit_mb=2048 -max_len=4096 -use_value_profile=1 \
        >"$log" 2>&1; then
        echo "fuzz: $name: $(grep -ao 'Done [0-9]* runs' "$log" | tail -n 1 || true), no failures"
    else
        failed+=("$name")
        grep -a -e 'panicked at' -A 1 -e 'SUMMARY' -e 'Test unit written' "$log" >&2 || tail -n 20 "$log" >&2
    fi
done
if [ ${#failed[@]} -gt 0 ]; then
    echo "fuzz: FAILED: ${failed[*]}; the inputs are in tests/fuzz/libfuzzer/artifacts," \
        "the logs in $CARGO_TARGET_DIR" >&2
    exit 1
fi
echo "fuzz: $# targets, no failures"
