#!/usr/bin/env bash
# Prints the path of a third-party tool that tests and checks use. If the tool is not on the PATH, it is
# installed into ${FLOTILLA_CACHE:-~/.cache/flotilla}/tools. Exits with code 3 and a reason if that fails.
#
#   scripts/tool.sh python-grpc  a Python with grpcio and grpcio-tools, from PyPI
#   scripts/tool.sh python-playwright  a Python with Playwright, from PyPI, but without a browser
#   scripts/tool.sh chromium     only from the PATH; `scripts/bootstrap.sh --tests` installs it
#   scripts/tool.sh python-yaml  a Python with PyYAML, from PyPI
#   scripts/tool.sh helm         from conda-forge if micromamba is installed, otherwise with `go install`
#   scripts/tool.sh docker-compose  from conda-forge; never from the PATH, where it may be the old version 1
#   scripts/tool.sh grpcurl      from conda-forge if micromamba is installed, otherwise with `go install`
#   scripts/tool.sh prometheus   unpacked from Debian's package, which needs no root and starts no service
#   scripts/tool.sh promtool     the same
#   scripts/tool.sh etcd         unpacked from Debian testing; never from the PATH, where it may be old
#   scripts/tool.sh cargo-deny   from conda-forge if micromamba is installed, otherwise with `cargo install`
#   scripts/tool.sh redis-server  Valkey from conda-forge if micromamba is installed, otherwise Debian's
#                                Redis; never from the PATH, where it may be old
#   scripts/tool.sh redis-cli    the same
#   scripts/tool.sh redis-benchmark  the same
#   scripts/tool.sh python-redis  a Python with redis-py, Django and limits, from PyPI
#   scripts/tool.sh node-ioredis  a Node.js that finds ioredis, from npm

set -euo pipefail

readonly TOOL=${1-}
readonly TOOLS="${FLOTILLA_CACHE:-$HOME/.cache/flotilla}/tools"
# The three Redis programs are installed together.
readonly PACKAGE=${TOOL/#redis-*/redis}
readonly DIR="$TOOLS/$PACKAGE"

have() { command -v "$1" >/dev/null 2>&1; }

from_conda_forge() {
    have micromamba &&
        micromamba create --quiet --yes --prefix "$DIR" --override-channels --channel conda-forge "$1"
}

install_python-grpc() {
    python3 -m venv "$DIR" &&
        "$DIR/bin/python" -m pip install --quiet --disable-pip-version-check --only-binary :all: \
            'grpcio>=1.60,<2' 'grpcio-tools>=1.60,<2' 'grpcio-status>=1.60,<2'
}

install_python-playwright() {
    python3 -m venv "$DIR" &&
        "$DIR/bin/python" -m pip install --quiet --disable-pip-version-check --only-binary :all: \
            'playwright>=1.50,<2'
}

install_python-yaml() {
    python3 -m venv "$DIR" &&
        "$DIR/bin/python" -m pip install --quiet --disable-pip-version-check --only-binary :all: 'pyyaml>=6,<7'
}

install_python-redis() {
    python3 -m venv "$DIR" &&
        "$DIR/bin/python" -m pip install --quiet --disable-pip-version-check --only-binary :all: \
            'redis>=8,<9' 'django>=5.2,<5.3' 'limits>=5,<6'
}

# write_wrapper NAME VARIABLE=VALUE PROGRAM: writes $DIR/bin/NAME, which runs PROGRAM with the variable set.
write_wrapper() {
    mkdir -p "$DIR/bin" && printf '#!/bin/sh\nexec env "%s" "%s" "$@"\n' "$2" "$3" >"$DIR/bin/$1" &&
        chmod +x "$DIR/bin/$1"
}

# ioredis 6 needs Node.js 20. Version 5 also runs on the Node.js 18 of Debian 12.
install_node-ioredis() {
    have npm || { from_conda_forge 'nodejs>=20' && mv "$DIR/bin/node" "$DIR/bin/node-runtime"; } || return
    local node version=6
    node=$(command -v "$DIR/bin/node-runtime" || command -v node) || return
    [ "$("$node" -p 'parseInt(process.versions.node)')" -ge 20 ] || version=5
    write_wrapper node "NODE_PATH=$DIR/node_modules" "$node" &&
        PATH="$DIR/bin:$PATH" npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$DIR" \
            "ioredis@$version"
}

install_helm() {
    from_conda_forge 'kubernetes-helm>=3.14' ||
        { have go && GOBIN="$DIR/bin" go install helm.sh/helm/v3/cmd/helm@v3.16.4; }
}

install_docker-compose() { from_conda_forge 'docker-compose>=2'; }

install_grpcurl() {
    from_conda_forge grpcurl ||
        { have go && GOBIN="$DIR/bin" go install github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.3; }
}

# from_debian PACKAGE...: unpacks packages, without their dependencies. If the host's package lists are
# missing or out of date, it downloads lists of its own.
from_debian() (
    have apt-get && mkdir -p "$DIR/apt/lists/partial" && cd "$DIR/apt" || exit
    own=(-qq -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD" -o "APT::Sandbox::User=$(id -un)")
    apt-get -qq -o "APT::Sandbox::User=$(id -un)" download "$@" ||
        { apt-get "${own[@]}" update && apt-get "${own[@]}" download "$@"; } || exit
    for package in *.deb; do dpkg-deb -x "$package" "$DIR" || exit; done
    ln -sfn usr/bin "$DIR/bin" && rm -rf "$DIR/apt"
)

# The Debian mirror of this host also serves the suite testing, whose etcd needs nothing but the C library.
install_etcd() (
    have apt-get && mkdir -p "$DIR/apt/lists/partial" && cd "$DIR/apt" || exit
    mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep '/debian/$' | head -n 1)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror testing main" >testing.list
    own=(-qq -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD" -o "APT::Sandbox::User=$(id -un)"
        -o "Dir::Etc::SourceList=$PWD/testing.list" -o Dir::Etc::SourceParts=- -o Acquire::Languages=none)
    apt-get "${own[@]}" update && apt-get "${own[@]}" download etcd-server/testing || exit
    dpkg-deb -x etcd-server_*.deb "$DIR" && ln -sfn usr/bin "$DIR/bin" && rm -rf "$DIR/apt" &&
        "$DIR/bin/etcd" --version
)

install_prometheus() { from_debian prometheus; }

# Debian 12 has promtool in the package prometheus, and later releases have a package for it.
install_promtool() { from_debian prometheus && { [ -x "$DIR/bin/promtool" ] || from_debian promtool; }; }

install_redis() {
    local name libraries
    # Valkey's package has links with the names of Redis's programs.
    if ! from_conda_forge 'valkey-server>=9,<10'; then
        rm -rf "$DIR"
        from_debian redis-server redis-tools libatomic1 libjemalloc2 liblzf1 && rm "$DIR/bin" || return
        libraries=$(echo "$DIR"/usr/lib/*-linux-*)
        for name in redis-server redis-cli redis-benchmark; do
            write_wrapper "$name" "LD_LIBRARY_PATH=$libraries" "$DIR/usr/bin/$name" || return
        done
    fi
    "$DIR/bin/redis-server" --version
}

install_cargo-deny() {
    from_conda_forge 'cargo-deny=0.19' ||
        env -u CARGO_TARGET_DIR -C / \
            cargo install --quiet --locked --debug --root "$DIR" --version '~0.19' cargo-deny
}

case "$TOOL" in
    python-yaml) program=python ;;
    docker-compose | etcd | redis-server | redis-cli | redis-benchmark) program=$TOOL ;;
    node-ioredis) program=node ;;
    helm) program=$TOOL && command -v "$program" && exit ;;
    python-grpc | python-playwright | python-redis) program=python ;;
    chromium)
        command -v chromium || command -v chromium-browser || command -v google-chrome && exit
        echo "tool: chromium is unavailable; install it as root with: apt-get install -y chromium" >&2
        exit 3
        ;;
    grpcurl | cargo-deny | prometheus | promtool)
        program=$TOOL
        command -v "$program" && exit
        ;;
    *)
        echo "tool: unknown tool '$TOOL'; the choices are listed at the top of $0" >&2
        exit 2
        ;;
esac

# Several tests may ask for a tool at once. A virtual environment cannot be moved into place when it is
# complete, so a file marks that.
mkdir -p "$TOOLS"
exec 9>"$DIR.lock"
flock 9
if [ ! -e "$DIR/installed" ]; then
    echo "tool: installing $TOOL into $DIR" >&2
    rm -rf "$DIR"
    if ! "install_$PACKAGE" </dev/null >&2; then
        echo "tool: $TOOL is unavailable; scripts/tool.sh lists its sources" >&2
        exit 3
    fi
    touch "$DIR/installed"
fi
echo "$DIR/bin/$program"
