#!/usr/bin/env bash
# Provides the RocksDB library, once per host for all clones and build profiles. Prints the library's
# directory on stdout, and its origin on stderr. scripts/bootstrap.sh passes the directory on to cargo.
#
# FLOTILLA_ROCKSDB chooses the origin:
#   auto    (default) conda if it is cached or micromamba, mamba or conda can install it; otherwise source
#   conda   conda-forge's shared library. It is ready in seconds, but computes CRC32C without SSE4.2, and
#           binaries find it through an rpath, so they do not run on other hosts
#   source  a static library compiled from the sources in librocksdb-sys; for packages and benchmarks
#
# Both are kept under FLOTILLA_CACHE (default: ~/.cache/flotilla).

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# The library's version must match the bindings: librocksdb-sys 0.19.0+11.8.1 wraps RocksDB 11.8.1.
VERSION=$(sed -n '/^name = "librocksdb-sys"$/ { n; s/.*+\(.*\)"/\1/p; }' Cargo.lock)
CACHE=$(realpath -m "${FLOTILLA_CACHE:-$HOME/.cache/flotilla}")
readonly VERSION CACHE
readonly CONDA="$CACHE/rocksdb-$VERSION-conda" SOURCE="$CACHE/rocksdb-$VERSION-source"
readonly SOURCE_FILES=343 PROGRESS_SECONDS=30

log() { echo "rocksdb: $*" >&2; }

conda_tool() { type -P micromamba || type -P mamba || type -P conda; }

# The marker is written last, so an interrupted installation is started again.
install_from_conda() {
    [ ! -e "$CONDA/.complete" ] || return 0
    local tool
    tool=$(conda_tool) || { log "none of micromamba, mamba and conda is on the PATH" && return 1; }
    log "installing $VERSION from conda-forge with ${tool##*/}"
    rm -rf "$CONDA"
    "$tool" create --quiet --yes --prefix "$CONDA" --override-channels --channel conda-forge \
        "rocksdb==$VERSION" </dev/null >&2 && [ -e "$CONDA/lib/librocksdb.so" ] && touch "$CONDA/.complete"
}

# Logs the number of compiled object files periodically, because cargo prints nothing during the C++ build.
report_progress() {
    local started=$SECONDS tick=0
    while sleep 1 && kill -0 $$ 2>/dev/null; do
        [ $((++tick % PROGRESS_SECONDS)) = 0 ] || continue
        log "$(find "$1"/release/build/librocksdb-sys-*/out -name '*.o' 2>/dev/null | wc -l)" \
            "of about $SOURCE_FILES files compiled, $((SECONDS - started)) s"
    done
}

# Builds librocksdb-sys in a scratch directory, so that its own compiler flags apply. Keeps only the archive.
compile_from_source() {
    [ ! -e "$SOURCE/lib/librocksdb.a" ] || return 0
    local build="$SOURCE/build" status=0 reporter
    log "compiling $VERSION from source. This takes 10 to 60 minutes on two cores, once per host."
    report_progress "$build" >&2 9>&- &
    reporter=$!
    ROCKSDB_COMPILE=1 cargo build --release --locked -p librocksdb-sys --target-dir "$build" >&2 || status=$?
    kill "$reporter"
    [ "$status" = 0 ] || exit "$status"
    mkdir -p "$SOURCE/lib"
    mv "$(ls -t "$build"/release/build/librocksdb-sys-*/out/librocksdb.a | sed -n 1p)" "$SOURCE/lib/"
    rm -rf "$build"
}

use_conda() {
    log "using conda-forge's prebuilt $VERSION in $CONDA (FLOTILLA_ROCKSDB=source compiles it instead)"
    echo "$CONDA/lib"
}

use_source() {
    compile_from_source
    log "using $VERSION compiled from source in $SOURCE"
    echo "$SOURCE/lib"
}

mkdir -p "$CACHE"
# lock NAME: keeps two builds on one host from writing the same cache entry.
lock() {
    exec 9>"$CACHE/rocksdb-$1.lock"
    flock -n 9 || { log "waiting for another build that is preparing RocksDB in $CACHE" && flock 9; }
}

case "${FLOTILLA_ROCKSDB:-auto}" in
    auto)
        if [ -e "$CONDA/.complete" ] || conda_tool >/dev/null; then
            lock conda
            install_from_conda && use_conda && exit
            log "conda-forge's $VERSION could not be installed; falling back to the sources"
        fi
        lock source
        use_source
        ;;
    conda)
        lock conda
        install_from_conda ||
            { log "cannot install conda-forge's $VERSION; try FLOTILLA_ROCKSDB=source" && exit 1; }
        use_conda
        ;;
    source)
        lock source
        use_source
        ;;
    *)
        log "FLOTILLA_ROCKSDB is '$FLOTILLA_ROCKSDB'; it must be auto, conda or source"
        exit 2
        ;;
esac
