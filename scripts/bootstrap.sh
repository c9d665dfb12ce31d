#!/usr/bin/env bash
# Checks what the build needs (Rust, a C++ compiler, libclang and disk space) and provides RocksDB. The
# Makefile runs it before every build; if nothing is missing, it takes well under a second.
#
#   scripts/bootstrap.sh          checks, compiles RocksDB if necessary, and records its path for cargo
#   scripts/bootstrap.sh --check  only checks
#
# As root, it installs a missing libclang with apt-get and says so. It installs no other system package.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# What the build and the tests write together: 0.7 GB of sources, 2.4 GB of compiled code, and the files of running
# tests. A target that needs less sets this lower. Whatever is built already counts towards it.
readonly DISK_GB_MIN=${DISK_GB_MIN:-5}

log() { echo "bootstrap: $*" >&2; }

fail() { log "$*" && exit 1; }

check_rust() {
    # With rustup, this installs the toolchain of rust-toolchain.toml. Without it, cargo checks the version.
    cargo --version >/dev/null || fail "cargo does not run. Install Rust from https://rustup.rs"
}

check_compiler() {
    # RocksDB uses this feature of C++20. CXX is unquoted because it may have several words.
    echo 'enum class E {}; using enum E;' | ${CXX:-c++} -std=c++20 -fsyntax-only -x c++ - ||
        fail "RocksDB needs a C++20 compiler, such as g++ 11 or newer. As root, run: apt-get install g++"
}

# Searches the directories in which bindgen looks.
has_libclang() {
    local dir file
    [ ! -f "${LIBCLANG_PATH-}" ] || return 0
    for dir in ${LIBCLANG_PATH:+"$LIBCLANG_PATH"} "$(llvm-config --libdir 2>/dev/null)" /usr/lib/llvm*/lib \
        /usr/local/llvm*/lib /usr/lib /usr/lib64 /usr/lib/*-linux-gnu /usr/local/lib \
        /Library/Developer/CommandLineTools/usr/lib; do
        for file in "$dir"/libclang.so* "$dir"/libclang-[0-9]*.so* "$dir"/libclang.dylib; do
            [ ! -f "$file" ] || return 0
        done
    done
    return 1
}

check_libclang() {
    has_libclang && return
    if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        log "installing the Debian package libclang-dev, which generates the RocksDB bindings"
        apt-get update -qq </dev/null >&2 || log "apt-get update failed; using the cached package lists"
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends libclang-dev \
            </dev/null >&2 && return
    fi
    fail "libclang is missing; it generates the RocksDB bindings. As root, run: apt-get install libclang-dev" \
        "(or set LIBCLANG_PATH to its directory)"
}

check_disk() {
    local target=${CARGO_TARGET_DIR:-target} dir free_kb built_kb=0
    local needed_kb=$((DISK_GB_MIN * 1024 * 1024))
    dir=$target
    while [ ! -d "$dir" ]; do dir=$(dirname "$dir"); done
    free_kb=$(df -Pk "$dir" | awk 'NR == 2 { print $4 }')
    [ "$free_kb" -lt "$needed_kb" ] || return 0
    [ ! -d "$target/debug" ] || built_kb=$(du -sk "$target/debug" | cut -f 1)
    [ $((free_kb + built_kb)) -ge "$needed_kb" ] ||
        fail "$((free_kb / 1024)) MB are free under $dir, but this target needs" \
            "$(((needed_kb - built_kb) / 1024)) MB. Free some space, or set CARGO_TARGET_DIR to a directory on another disk."
}

# A ROCKSDB_LIB_DIR in the environment names the directory of a librocksdb.a to use instead.
provide_rocksdb() {
    local dir
    dir=${ROCKSDB_LIB_DIR:-$(scripts/rocksdb.sh)}
    mkdir -p .tools
    printf '%s\n' "# Written by scripts/bootstrap.sh and included by .cargo/config.toml." \
        "env.ROCKSDB_LIB_DIR = '''$dir'''" >".tools/rocksdb.toml.$$"
    mv ".tools/rocksdb.toml.$$" .tools/rocksdb.toml
}

case "$*" in
    "" | --check) ;;
    *) fail "unknown argument '$*'; the only option is --check" ;;
esac
check_rust
check_compiler
check_libclang
check_disk
[ "$*" = --check ] || provide_rocksdb
