#!/usr/bin/env bash
# Compiles RocksDB as a static library, once per host for all clones, and prints the library's directory.
#
#   scripts/rocksdb.sh [LEVEL]    LEVEL is the C++ optimisation level (default: 1)
#
# The sources are those in the librocksdb-sys crate, and the definitions are those of its build script. That
# script compiles each of the 343 files separately, and spends most of its time on their headers. This one
# includes them into a few translation units (a unity build; see wiki/Decisions.md#build-profiles).
# The library is kept under FLOTILLA_CACHE (default: ~/.cache/flotilla).

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly LEVEL=${1:-1}
# As for make and cargo, CXX may have several words, such as "ccache g++".
read -r -a compiler <<<"${CXX:-c++}"
readonly UNITS=8
readonly UNIT_MEMORY_MIB=2560

log() { echo "rocksdb: $*" >&2; }

locked_version() { sed -n "/^name = \"$1\"\$/ { n; s/.*\"\(.*\)\"/\1/p; }" Cargo.lock; }

flags=(-std=c++20 "-O$LEVEL" -w -fPIC -ffunction-sections -fdata-sections -include cstdint
    -DNDEBUG -DLZ4 -DZSTD -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX)
case $(uname -s) in
    Linux)
        flags+=(-DOS_LINUX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT
            -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT)
        ;;
    # On macOS, only F_FULLFSYNC flushes the drive's write cache.
    Darwin) flags+=(-DOS_MACOSX -DHAVE_FULLFSYNC) ;;
    *) log "$(uname -s) is not supported; build on Linux" && exit 1 ;;
esac
# The same CPU level as in .cargo/config.toml. It includes the CRC32C instruction.
[ "$(uname -m)" != x86_64 ] || flags+=(-march=x86-64-v2)

# Prints how many compilers may run at once: one per CPU, as far as the memory allows.
parallel_jobs() {
    local jobs=${CARGO_BUILD_JOBS:-$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)}
    local bytes=$(($(getconf _PHYS_PAGES) * $(getconf PAGESIZE))) cgroup_limit
    cgroup_limit=$(cat /sys/fs/cgroup/memory.max 2>/dev/null || echo max)
    [ "$cgroup_limit" = max ] || [ "$cgroup_limit" -ge "$bytes" ] || bytes=$cgroup_limit
    local fitting=$((bytes / 1024 / 1024 / UNIT_MEMORY_MIB))
    [ "$jobs" -le "$fitting" ] || jobs=$fitting
    echo $((jobs > 0 ? jobs : 1))
}

# crate_dir NAME: prints the directory into which cargo has unpacked a dependency.
crate_dir() {
    grep -oE "\"manifest_path\":\"[^\"]*/$1(-[0-9][^\"/]*)?/Cargo.toml" "$work/metadata.json" |
        sed 's/.*"//; s|/Cargo.toml$||'
}

# Neighbouring files stay in one unit, because they include the same headers.
write_units() {
    local files index
    read -r -a files <<<"$(sed 's|^util/build_version|build_version|' "$1/rocksdb_lib_sources.txt" | tr '\n' ' ')"
    for index in "${!files[@]}"; do
        echo "#include \"${files[index]}\"" >>"$work/unit$((index * UNITS / ${#files[@]} + 1)).cc"
    done
}

# compile DIR: the library is renamed into DIR when it is complete, so concurrent builds are safe.
compile() {
    local crate
    mkdir -p "$1"
    work=$(mktemp -d "$1/build.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" \
        >"$work/metadata.json"
    crate=$(crate_dir librocksdb-sys)
    write_units "$crate"
    flags+=(-I "$crate/rocksdb/include" -I "$crate/rocksdb" -I "$crate"
        -I "$crate/rocksdb/third-party/gtest-1.8.1/fused-src"
        -I "$(crate_dir lz4-sys)/liblz4/lib" -I "$(crate_dir zstd-sys)/zstd/lib")
    log "compiling $UNITS units into $1. This takes a few minutes, once per host."
    cd "$work"
    # shellcheck disable=SC2016
    seq "$UNITS" | xargs -P "$(parallel_jobs)" -I '{}' \
        sh -c '"$@" -c "unit$0.cc" || exit 255; echo "rocksdb: compiled unit $0" >&2' '{}' \
        "${compiler[@]}" "${flags[@]}"
    ar crs librocksdb.a unit*.o
    mv librocksdb.a "$1/"
}

cache=${FLOTILLA_CACHE:-$HOME/.cache/flotilla}
[[ $cache == /* ]] || cache=$PWD/$cache
version=$(locked_version librocksdb-sys)
inputs="$version $(locked_version lz4-sys) $(locked_version zstd-sys) ${flags[*]}"
inputs+=" $("${compiler[@]}" -dumpversion)"
dir="$cache/rocksdb-${version#*+}-O$LEVEL-$(cksum <<<"$inputs" | cut -d ' ' -f 1)"
[ -e "$dir/librocksdb.a" ] || compile "$dir"
echo "$dir"
