#!/usr/bin/env bash
# Tests the upgrade from the previous release, which it builds from git in TARGET/previous, to TARGET/debug.
#
#   scripts/test-upgrade.sh TARGET [CHAOS_FLAGS...]
#
# First, test-upgrade.py follows an operator with backups and standbys. Then two chaos runs mix both builds under
# faults, roll back, upgrade and finalize: one with this release's Rust client, and one with the previous one's.

set -euo pipefail

# Release 0.2.0.
readonly COMMIT=2edea6961c3d71e4281bea3c7bf7acb1d9b6341a

TARGET=$(realpath -m "${1:?usage: scripts/test-upgrade.sh TARGET [CHAOS_FLAGS...]}")
shift
readonly TARGET NEW=$TARGET/debug SOURCE=$TARGET/previous/$COMMIT
readonly OLD=$SOURCE/target/debug
PYTHON=$(scripts/tool.sh python)
ETCDCTL=$(scripts/tool.sh etcdctl)

if [ ! -d "$SOURCE" ]; then
    mkdir -p "$SOURCE.new"
    git archive "$COMMIT" | tar -x -C "$SOURCE.new"
    mv "$SOURCE.new" "$SOURCE"
fi
env -u CARGO_TARGET_DIR -u MAKEFLAGS FLOTILLA_COMMIT="${COMMIT:0:9}" make -C "$SOURCE" lab CARGO_FLAGS=--locked
"$PYTHON" -m pip install --quiet --disable-pip-version-check --no-index --no-deps --no-build-isolation --upgrade \
    --target "$SOURCE/site" "$SOURCE/client/python"

PYTHONPATH=$SOURCE/site "$PYTHON" scripts/test-upgrade.py "$OLD/flotilla" "$NEW/flotilla" "$ETCDCTL"
for clients in "$NEW" "$OLD"; do
    "$clients/flotilla-lab" chaos --old-binary "$OLD/flotilla" --binary "$NEW/flotilla" \
        --redis --clients 16 --rate 500 --seconds 150 "$@"
done
echo "test-upgrade: passed"
