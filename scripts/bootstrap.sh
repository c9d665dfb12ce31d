#!/usr/bin/env bash
# Prepares a bare Debian machine for building Flotilla: checks every tool, installs what it has the rights to, and
# otherwise says what to install. The Makefile runs it; when nothing is missing it takes well under a second.
#
#   scripts/bootstrap.sh            what the flotilla binary needs: Rust, g++, libclang, RocksDB (scripts/rocksdb.sh)
#   scripts/bootstrap.sh --lab      also protoc, for the etcd client of flotilla-lab. Our own .proto files do not need it
#   scripts/bootstrap.sh --tests    also a word list, chromium, iproute2, iptables, eatmydata, strace and datefudge
#   scripts/bootstrap.sh --bench    also the peers of the benchmarks: etcd-server and redis-server
#
# What cargo must know about this machine is written to .tools/cargo.toml, which .cargo/config.toml includes. Apart
# from .tools/ and RocksDB's cache, the machine is changed only through apt-get and rustup.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly RUST_MIN=1.95.0             # rust-toolchain.toml pins the same
readonly GXX_MIN=11                  # RocksDB 11 is C++20
readonly DISK_FREE_GB_MIN=6          # a first build writes about 4 GB
readonly PROTOX=0.10.0               # understands protoc's arguments, as far as prost uses them
readonly LIBCLANG_WHEEL=libclang==18.1.1
readonly WORDS=/usr/share/dict/american-english

readonly MODE=${1-}
case "$MODE" in
    "" | --lab | --tests | --bench) ;;
    *)
        echo "bootstrap: unknown argument '$MODE'; the choices are --lab, --tests and --bench" >&2
        exit 2
        ;;
esac

problems=0
cargo_env=()
rpath=

# for_cargo NAME VALUE: sets a variable for every cargo command in this clone, unless the caller has set it.
for_cargo() {
    cargo_env+=("$1 = '$2'")
    [ -n "${!1-}" ] || export "$1=$2"
}

say() { echo "bootstrap: $*" >&2; }

# One thing that keeps the build from working, and what to do about it.
problem() {
    problems=$((problems + 1))
    echo >&2
    echo "bootstrap: MISSING: $1" >&2
    shift
    printf '    %s\n' "$@" >&2
}

have() { command -v "$1" >/dev/null 2>&1; }

# version_at_least FOUND WANTED
version_at_least() { [ "$(printf '%s\n%s\n' "$2" "$1" | sort -V | head -n 1)" = "$2" ]; }

# Prints how to run apt-get without asking anybody, or fails if we may not.
apt_prefix() {
    have apt-get || return 1
    if [ "$(id -u)" = 0 ]; then
        echo "env DEBIAN_FRONTEND=noninteractive"
    elif have sudo && sudo -n true 2>/dev/null; then
        echo "sudo -n env DEBIAN_FRONTEND=noninteractive"
    else
        return 1
    fi
}

apt_updated=false
# apt_install PACKAGE: installs a Debian package if we may; fails, having said why, if not.
apt_install() {
    local prefix
    prefix=$(apt_prefix) || return 1
    say "installing Debian package $1 (apt-get)"
    if ! $apt_updated; then
        $prefix apt-get update -qq </dev/null >&2 || say "apt-get update failed; trying with the lists that are there"
        apt_updated=true
    fi
    $prefix apt-get install -y -qq --no-install-recommends "$1" </dev/null >&2 || {
        say "apt-get could not install $1"
        return 1
    }
}

# need TOOL PACKAGE WHY: a program, from the package if we may install it.
need() {
    have "$1" && return
    apt_install "$2" && have "$1" && return
    problem "$1 ($3)" "install it as root:  apt-get install -y $2"
}

check_compiler() {
    need g++ g++ "RocksDB is C++"
    need make make "the Makefile is how Flotilla is built"
    have g++ || return 0
    local version
    version=$(g++ -dumpfullversion -dumpversion)
    version_at_least "$version" "$GXX_MIN" ||
        problem "g++ $GXX_MIN or newer (found $version; RocksDB needs C++20)" \
            "install it as root:  apt-get install -y g++    (Debian 12 has 12.2)"
}

check_rust() {
    if ! have cargo && [ -x "$HOME/.cargo/bin/cargo" ]; then
        PATH="$HOME/.cargo/bin:$PATH"
    fi
    if ! have cargo; then
        problem "cargo (Rust $RUST_MIN)" \
            "install Rust from https://rustup.rs :" \
            "curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --default-toolchain $RUST_MIN"
        return
    fi
    local version
    if ! version=$(cargo --version 2>/dev/null); then
        install_toolchain || return 0
        version=$(cargo --version)
    fi
    version=$(echo "$version" | cut -d' ' -f2)
    version_at_least "$version" "$RUST_MIN" ||
        problem "Rust $RUST_MIN (found cargo $version)" "install rustup (https://rustup.rs); it reads rust-toolchain.toml"
}

# rustup is here, but not the toolchain that rust-toolchain.toml pins.
install_toolchain() {
    say "installing Rust $RUST_MIN, which rust-toolchain.toml pins (rustup)"
    if have rustup && rustup toolchain install "$RUST_MIN" --no-self-update --profile minimal -c rustfmt -c clippy </dev/null >&2; then
        return
    fi
    problem "Rust $RUST_MIN (pinned by rust-toolchain.toml; cargo cannot run here without it)" \
        "rustup toolchain install $RUST_MIN --profile minimal --component rustfmt --component clippy"
    return 1
}

# Where libclang is, as bindgen's loader looks for it: the dynamic linker's list, LLVM's own folders, ours.
find_libclang() {
    local dir
    if [ -n "${LIBCLANG_PATH-}" ]; then
        { [ -f "$LIBCLANG_PATH" ] || has_libclang "$LIBCLANG_PATH"; } && echo "$LIBCLANG_PATH" && return
    fi
    for dir in $(linker_dirs) /usr/lib/llvm-*/lib /usr/local/llvm*/lib /usr/lib /usr/lib64 /usr/lib/*-linux-gnu /usr/local/lib; do
        has_libclang "$dir" && echo "$dir" && return
    done
    return 1
}

linker_dirs() {
    { PATH="$PATH:/sbin:/usr/sbin" ldconfig -p 2>/dev/null || true; } |
        sed -n 's|.*libclang[-.0-9]*\.so.* => \(.*\)/[^/]*$|\1|p' | sort -u
}

has_libclang() {
    local file
    for file in "$1"/libclang.so "$1"/libclang.so.* "$1"/libclang-*.so "$1"/libclang-*.so.*; do
        case "$file" in *libclang-cpp*) continue ;; esac
        [ -f "$file" ] && return 0
    done
    return 1
}

# libclang without clang's own headers (stddef.h, stdbool.h) reads g++'s instead, if it is told where they are.
has_clang_headers() {
    local dir
    for dir in /usr/lib/llvm-*/lib/clang/*/include /usr/lib/clang/*/include /usr/local/lib/clang/*/include; do
        [ -f "$dir/stdbool.h" ] && return 0
    done
    return 1
}

export_gcc_headers() {
    have g++ || return 0
    for_cargo BINDGEN_EXTRA_CLANG_ARGS "-isystem $(g++ -print-file-name=include)"
}

check_libclang() {
    local dir
    if dir=$(find_libclang); then
        has_clang_headers || export_gcc_headers
        return
    fi
    dir=.tools/libclang/clang/native
    if ! has_libclang "$dir"; then
        say "libclang is not here; RocksDB's bindings are generated with it at build time"
        apt_install libclang-dev && find_libclang >/dev/null && return
        wheel_libclang && has_libclang "$dir" || {
            explain_libclang
            return 0
        }
    fi
    for_cargo LIBCLANG_PATH "$PWD/$dir"
    export_gcc_headers
}

# Without root: PyPI's libclang wheel is one shared library; it goes into .tools/ and nowhere else.
wheel_libclang() {
    local pip
    for pip in "python3 -m pip" pip3 pip; do
        $pip --version >/dev/null 2>&1 || continue
        say "no root: fetching $LIBCLANG_WHEEL from PyPI into .tools/libclang ($pip)"
        $pip install --quiet --no-deps --upgrade --target .tools/libclang "$LIBCLANG_WHEEL" </dev/null >&2 && return
    done
    return 1
}

explain_libclang() {
    problem "libclang (RocksDB's bindings are generated with it at build time)" \
        "either, as root:  apt-get install -y libclang-dev" \
        "or, without root, with Python's pip (apt-get install -y python3-pip, or any other pip):" \
        "    pip install --no-deps --target .tools/libclang $LIBCLANG_WHEEL" \
        "    and run this again; by hand, the two variables that the build then needs are" \
        "    export LIBCLANG_PATH=$PWD/.tools/libclang/clang/native" \
        "    export BINDGEN_EXTRA_CLANG_ARGS=\"-isystem \$(g++ -print-file-name=include)\""
}

# protoc as the build needs it: with google/protobuf/*.proto, which Debian keeps in a package of their own.
protoc_works() {
    have protoc || return 1
    local dir status=0
    dir=$(mktemp -d)
    printf 'syntax = "proto3";\nimport "google/protobuf/descriptor.proto";\n' >"$dir/probe.proto"
    protoc -I "$dir" -o "$dir/out" "$dir/probe.proto" >/dev/null 2>&1 || status=1
    rm -rf "$dir"
    return "$status"
}

readonly PROTOX_ROOT=.tools/protox

# Where protoc is missing and cannot be installed, the protox program takes its place.
check_protoc() {
    if [ -x "$PROTOX_ROOT/bin/protox" ] || protoc_works; then return; fi
    apt_install protobuf-compiler && apt_install libprotobuf-dev && protoc_works && return
    say "protoc is missing: building protox $PROTOX in its place, into $PROTOX_ROOT (cargo)"
    have cargo && CARGO_TARGET_DIR="$PROTOX_ROOT/target" cargo install --quiet --locked protox --version "$PROTOX" \
        --features bin --root "$PROTOX_ROOT" </dev/null >&2 && rm -rf "$PROTOX_ROOT/target" && return
    problem "protoc (the etcd client's messages are generated with it)" \
        "install it as root:  apt-get install -y protobuf-compiler libprotobuf-dev"
}

provide_rocksdb() {
    local dir=${ROCKSDB_LIB_DIR-}
    if [ -n "$dir" ]; then
        say "using the RocksDB in $dir, because ROCKSDB_LIB_DIR is set"
    else
        dir=$(scripts/rocksdb.sh)
    fi
    for_cargo ROCKSDB_LIB_DIR "$dir"
    if [ -e "$dir/librocksdb.so" ]; then rpath=$dir; else for_cargo ROCKSDB_STATIC 1; fi
    if [ -n "${RUSTFLAGS+set}" ] && [[ $RUSTFLAGS != *"$rpath"* ]]; then
        say "RUSTFLAGS is set, so cargo ignores the configured flags and binaries would not find librocksdb.so."
        say "Unset it, or add: --cfg tokio_unstable -C link-arg=-Wl,-rpath,$rpath"
        exit 1
    fi
}

check_disk() {
    local target="${CARGO_TARGET_DIR:-target}" place free_gb
    # After a first build, most of the space has been spent.
    if [ -d "$target/release" ] || [ -d "$target/debug" ]; then return; fi
    place=$target
    while [ ! -d "$place" ]; do place=$(dirname "$place"); done
    free_gb=$(($(df -Pk "$place" | awk 'NR == 2 { print $4 }') / 1024 / 1024))
    [ "$free_gb" -ge "$DISK_FREE_GB_MIN" ] ||
        problem "disk space: $free_gb GB free under $place, a first build needs $DISK_FREE_GB_MIN GB" \
            "free some, or put the build elsewhere:  export CARGO_TARGET_DIR=/a/roomier/place"
}

check_words() {
    [ -r "$WORDS" ] && return
    apt_install wamerican && [ -r "$WORDS" ] && return
    problem "$WORDS (the word list that a test imports)" "install it as root:  apt-get install -y wamerican"
}

# Without it, the tests that open report pages say that they were skipped.
check_chromium() {
    have chromium || have chromium-browser || apt_install chromium \
        || say "chromium is missing: report pages are not opened by a test"
}

# Without them, the tests that cut networks, let disks lie and fail, and set clocks wrong (as root) say that they did not run.
check_fault_tools() {
    local tool
    have ip || [ -x /usr/sbin/ip ] || apt_install iproute2 || say "ip is missing: some faults are not tested"
    for tool in iptables eatmydata strace datefudge; do
        have "$tool" || [ -x "/usr/sbin/$tool" ] || apt_install "$tool" || say "$tool is missing: some faults are not tested"
    done
}

# A peer that is missing is left out of the comparison, and named.
check_peers() {
    local peer
    for peer in etcd redis-server; do
        have "$peer" || apt_install "${peer%-server}-server" || say "$peer is missing: it is left out of the benchmark"
    done
}

write_cargo_config() {
    mkdir -p .tools
    [ ! -x "$PROTOX_ROOT/bin/protox" ] || for_cargo PROTOC "$PWD/$PROTOX_ROOT/bin/protox"
    {
        echo "# Written by scripts/bootstrap.sh and included by .cargo/config.toml."
        printf '%s\n' "[env]" "${cargo_env[@]}"
        [ -z "$rpath" ] ||
            printf '%s\n' "[target.'cfg(unix)']" "rustflags = [\"-C\", \"link-arg=-Wl,-rpath,$rpath\"]"
    } >".tools/cargo.toml.$$"
    mv ".tools/cargo.toml.$$" .tools/cargo.toml
}

check_compiler
check_rust
check_libclang
check_disk
[ -z "$MODE" ] || check_protoc
if [ "$MODE" = --tests ]; then check_words && check_chromium && check_fault_tools; fi
if [ "$MODE" = --bench ]; then check_peers; fi

if [ "$problems" -gt 0 ]; then
    echo >&2
    say "$problems missing; nothing was built"
    exit 1
fi
provide_rocksdb
write_cargo_config
