#!/usr/bin/env bash
# Prepares a bare Debian host for building Flotilla. Checks each required tool, installs missing ones if it
# has the privileges, and otherwise prints how to install them. The Makefile runs it before every build; if
# nothing is missing, it takes well under a second.
#
#   scripts/bootstrap.sh          the flotilla binary's prerequisites: Rust, g++, libclang, RocksDB
#   scripts/bootstrap.sh --lab    also protoc, which only the etcd client of flotilla-lab needs
#   scripts/bootstrap.sh --tests  as --lab, plus a word list, curl, openssl, chromium and fault injection tools
#   scripts/bootstrap.sh --dist   the binary's prerequisites, plus dpkg-dev and Python
#   scripts/bootstrap.sh --bench  as --lab, plus etcd-server and redis-server
#
# Host-specific cargo settings are written to .tools/cargo.toml, which .cargo/config.toml includes. Apart from
# .tools/ and the RocksDB cache (see rocksdb.sh), the host is modified only through apt-get and rustup.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly RUST_MIN=1.95.0             # rust-toolchain.toml pins the same version
readonly GXX_MIN=11                  # RocksDB 11 requires C++20
readonly DISK_FREE_GB_MIN=6          # a first build writes about 4 GB
readonly PROTOX=0.10.0               # a protoc replacement that supports the arguments that prost uses
readonly LIBCLANG_WHEEL=libclang==18.1.1
readonly WORDS=/usr/share/dict/american-english

readonly MODE=${1-}
case "$MODE" in
    "" | --lab | --tests | --dist | --bench) ;;
    *)
        echo "bootstrap: unknown argument '$MODE'; the choices are --lab, --tests, --dist and --bench" >&2
        exit 2
        ;;
esac

problems=0
cargo_env=()
rpath=

# set_cargo_env NAME VALUE: sets a variable for every cargo command in this clone, unless it is already set.
set_cargo_env() {
    cargo_env+=("$1 = '$2'")
    [ -n "${!1-}" ] || export "$1=$2"
}

log() { echo "bootstrap: $*" >&2; }

# report_missing NAME ADVICE...: reports a missing prerequisite and how to install it.
report_missing() {
    problems=$((problems + 1))
    echo >&2
    echo "bootstrap: MISSING: $1" >&2
    shift
    printf '    %s\n' "$@" >&2
}

have() { command -v "$1" >/dev/null 2>&1; }

# version_at_least FOUND WANTED
version_at_least() { [ "$(printf '%s\n%s\n' "$2" "$1" | sort -V | head -n 1)" = "$2" ]; }

# Prints the command prefix that runs apt-get non-interactively as root. Fails without apt-get or root access.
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
# apt_install PACKAGE: installs a Debian package. Fails if that is not permitted or apt-get fails.
apt_install() {
    local prefix
    prefix=$(apt_prefix) || return 1
    log "installing Debian package $1 (apt-get)"
    if ! $apt_updated; then
        $prefix apt-get update -qq </dev/null >&2 ||
            log "apt-get update failed; using the cached package lists"
        apt_updated=true
    fi
    $prefix apt-get install -y -qq --no-install-recommends "$1" </dev/null >&2 || {
        log "apt-get could not install $1"
        return 1
    }
}

# require_tool TOOL PACKAGE REASON: installs PACKAGE if TOOL is missing, and reports TOOL if that fails.
require_tool() {
    have "$1" && return
    apt_install "$2" && have "$1" && return
    report_missing "$1 ($3)" "install it as root:  apt-get install -y $2"
}

check_compiler() {
    require_tool g++ g++ "RocksDB is written in C++"
    require_tool make make "Flotilla is built with a Makefile"
    have g++ || return 0
    local version
    version=$(g++ -dumpfullversion -dumpversion)
    version_at_least "$version" "$GXX_MIN" ||
        report_missing "g++ $GXX_MIN or newer (found $version; RocksDB needs C++20)" \
            "install it as root:  apt-get install -y g++    (Debian 12 has 12.2)"
}

check_rust() {
    if ! have cargo && [ -x "$HOME/.cargo/bin/cargo" ]; then
        PATH="$HOME/.cargo/bin:$PATH"
    fi
    if ! have cargo; then
        report_missing "cargo (Rust $RUST_MIN)" \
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
        report_missing "Rust $RUST_MIN (found cargo $version)" \
            "install rustup (https://rustup.rs); it reads rust-toolchain.toml"
}

# Installs the toolchain that rust-toolchain.toml pins, for when cargo is a rustup proxy that cannot run.
install_toolchain() {
    log "installing Rust $RUST_MIN, which rust-toolchain.toml pins (rustup)"
    if have rustup && rustup toolchain install "$RUST_MIN" --no-self-update \
        --profile minimal -c rustfmt -c clippy </dev/null >&2; then
        return
    fi
    report_missing "Rust $RUST_MIN (pinned by rust-toolchain.toml; cargo cannot run here without it)" \
        "rustup toolchain install $RUST_MIN --profile minimal --component rustfmt --component clippy"
    return 1
}

# Prints the directory of libclang. Like bindgen, searches LIBCLANG_PATH, the dynamic linker's cache, and the
# usual LLVM and system library directories.
find_libclang() {
    local dir
    if [ -n "${LIBCLANG_PATH-}" ]; then
        { [ -f "$LIBCLANG_PATH" ] || has_libclang "$LIBCLANG_PATH"; } && echo "$LIBCLANG_PATH" && return
    fi
    for dir in $(linker_dirs) /usr/lib/llvm-*/lib /usr/local/llvm*/lib \
        /usr/lib /usr/lib64 /usr/lib/*-linux-gnu /usr/local/lib; do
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

# Succeeds if clang's builtin headers (such as stdbool.h) are installed. Otherwise libclang uses those of g++.
has_clang_headers() {
    local dir
    for dir in /usr/lib/llvm-*/lib/clang/*/include /usr/lib/clang/*/include /usr/local/lib/clang/*/include; do
        [ -f "$dir/stdbool.h" ] && return 0
    done
    return 1
}

export_gcc_headers() {
    have g++ || return 0
    set_cargo_env BINDGEN_EXTRA_CLANG_ARGS "-isystem $(g++ -print-file-name=include)"
}

check_libclang() {
    local dir
    if dir=$(find_libclang); then
        has_clang_headers || export_gcc_headers
        return
    fi
    dir=.tools/libclang/clang/native
    if ! has_libclang "$dir"; then
        log "libclang is missing; it is needed to generate the RocksDB bindings"
        apt_install libclang-dev && find_libclang >/dev/null && return
        install_libclang_wheel && has_libclang "$dir" || {
            report_missing_libclang
            return 0
        }
    fi
    set_cargo_env LIBCLANG_PATH "$PWD/$dir"
    export_gcc_headers
}

# Installs libclang without root, by unpacking PyPI's wheel (a single shared library) into .tools/.
install_libclang_wheel() {
    local pip
    for pip in "python3 -m pip" pip3 pip; do
        $pip --version >/dev/null 2>&1 || continue
        log "cannot use apt-get: downloading $LIBCLANG_WHEEL from PyPI into .tools/libclang ($pip)"
        $pip install --quiet --no-deps --upgrade --target .tools/libclang "$LIBCLANG_WHEEL" </dev/null >&2 &&
            return
    done
    return 1
}

report_missing_libclang() {
    report_missing "libclang (needed to generate the RocksDB bindings)" \
        "either, as root:  apt-get install -y libclang-dev" \
        "or, without root, with Python's pip (apt-get install -y python3-pip, or any other pip):" \
        "    pip install --no-deps --target .tools/libclang $LIBCLANG_WHEEL" \
        "    and run this script again. To build without this script, also set:" \
        "    export LIBCLANG_PATH=$PWD/.tools/libclang/clang/native" \
        "    export BINDGEN_EXTRA_CLANG_ARGS=\"-isystem \$(g++ -print-file-name=include)\""
}

# Succeeds if protoc exists and can import google/protobuf/*.proto, which Debian ships in a separate package.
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

# If protoc is missing and cannot be installed, builds protox as a replacement.
check_protoc() {
    if [ -x "$PROTOX_ROOT/bin/protox" ] || protoc_works; then return; fi
    apt_install protobuf-compiler && apt_install libprotobuf-dev && protoc_works && return
    log "protoc is missing: building protox $PROTOX as a replacement, into $PROTOX_ROOT (cargo)"
    have cargo && CARGO_TARGET_DIR="$PROTOX_ROOT/target" cargo install --quiet --locked protox \
        --version "$PROTOX" \
        --features bin --root "$PROTOX_ROOT" </dev/null >&2 && rm -rf "$PROTOX_ROOT/target" && return
    report_missing "protoc (needed to build the etcd client)" \
        "install it as root:  apt-get install -y protobuf-compiler libprotobuf-dev"
}

provide_rocksdb() {
    local dir=${ROCKSDB_LIB_DIR-}
    if [ -n "$dir" ]; then
        log "using the RocksDB in $dir, because ROCKSDB_LIB_DIR is set"
    else
        dir=$(scripts/rocksdb.sh)
    fi
    set_cargo_env ROCKSDB_LIB_DIR "$dir"
    if [ -e "$dir/librocksdb.so" ]; then rpath=$dir; else set_cargo_env ROCKSDB_STATIC 1; fi
    if [ -n "${RUSTFLAGS+set}" ] && [[ $RUSTFLAGS != *"$rpath"* ]]; then
        log "RUSTFLAGS is set, so cargo ignores the configured flags" \
            "and binaries would not find librocksdb.so."
        log "Unset it, or add: --cfg tokio_unstable -C link-arg=-Wl,-rpath,$rpath"
        exit 1
    fi
}

check_disk() {
    local target="${CARGO_TARGET_DIR:-target}" existing_dir free_gb
    # Skip the check after the first build, which takes most of the space.
    if [ -d "$target/release" ] || [ -d "$target/debug" ]; then return; fi
    existing_dir=$target
    while [ ! -d "$existing_dir" ]; do existing_dir=$(dirname "$existing_dir"); done
    free_gb=$(($(df -Pk "$existing_dir" | awk 'NR == 2 { print $4 }') / 1024 / 1024))
    [ "$free_gb" -ge "$DISK_FREE_GB_MIN" ] ||
        report_missing \
            "disk space: $free_gb GB free under $existing_dir, a first build needs $DISK_FREE_GB_MIN GB" \
            "free some space, or build on another disk:  export CARGO_TARGET_DIR=/path/on/a/larger/disk"
}

check_words() {
    [ -r "$WORDS" ] && return
    apt_install wamerican && [ -r "$WORDS" ] && return
    report_missing "$WORDS (the word list that a test imports)" \
        "install it as root:  apt-get install -y wamerican"
}

# The third-party clients of the gateway and TLS tests. scripts/tool.sh installs the others on first use.
check_clients() {
    require_tool curl curl "tests call the HTTP API with it"
    require_tool openssl openssl "tests check the TLS listeners with it"
    python3 -c 'import ensurepip' 2>/dev/null || apt_install python3-venv ||
        log "python3-venv is missing: the tests that use Python will be skipped"
    have npm || have micromamba || apt_install npm ||
        log "npm is missing: the test of ioredis will be skipped"
}

# Optional. Without chromium, the tests of the dashboard and of HTML reports are skipped.
check_chromium() {
    have chromium || have chromium-browser || apt_install chromium \
        || log "chromium is missing: the tests of the dashboard and of HTML reports will be skipped"
}

# Optional. Without these tools, the tests that inject partitions, disk faults and clock skew are skipped.
check_fault_tools() {
    local tool
    have ip || [ -x /usr/sbin/ip ] || apt_install iproute2 ||
        log "ip is missing: some fault tests will be skipped"
    for tool in iptables eatmydata strace datefudge; do
        have "$tool" || [ -x "/usr/sbin/$tool" ] || apt_install "$tool" ||
            log "$tool is missing: some fault tests will be skipped"
    done
}

check_dist_tools() {
    require_tool dpkg-shlibdeps dpkg-dev "it finds the dependencies of the Debian package"
    require_tool python3 python3 "it collects the licences of the dependencies"
}

# Optional. Without these packages, the test of the Debian package is skipped.
check_package_test_tools() {
    have dpkg-shlibdeps || apt_install dpkg-dev || log "dpkg-dev is missing: the package test will be skipped"
    have mmdebstrap || apt_install mmdebstrap || log "mmdebstrap is missing: the package test will be skipped"
}

# Optional. The benchmark skips etcd or Redis if it is missing.
check_peers() {
    local peer
    for peer in etcd redis-server; do
        have "$peer" || apt_install "${peer%-server}-server" ||
            log "$peer is missing: the benchmark will skip it"
    done
}

write_cargo_config() {
    mkdir -p .tools
    [ ! -x "$PROTOX_ROOT/bin/protox" ] || set_cargo_env PROTOC "$PWD/$PROTOX_ROOT/bin/protox"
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
if [ "$MODE" = --dist ]; then check_dist_tools; elif [ -n "$MODE" ]; then check_protoc; fi
if [ "$MODE" = --tests ]; then check_package_test_tools; fi
if [ "$MODE" = --tests ]; then check_words && check_clients && check_chromium && check_fault_tools; fi
if [ "$MODE" = --bench ]; then check_peers; fi

if [ "$problems" -gt 0 ]; then
    echo >&2
    log "missing prerequisites: $problems; nothing was built"
    exit 1
fi
provide_rocksdb
write_cargo_config
