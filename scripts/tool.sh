#!/usr/bin/env bash
# Prints the path of a third-party tool that tests and checks use. If the tool is not on the PATH, it is
# installed into ${FLOTILLA_CACHE:-~/.cache/flotilla}/tools. Exits with code 3 and a reason if that fails.
#
#   scripts/tool.sh python-grpc  a Python with grpcio and grpcio-tools, from PyPI
#   scripts/tool.sh grpcurl      from conda-forge if micromamba is installed, otherwise with `go install`
#   scripts/tool.sh cargo-deny   from conda-forge if micromamba is installed, otherwise with `cargo install`

set -euo pipefail

readonly TOOL=${1-}
readonly TOOLS="${FLOTILLA_CACHE:-$HOME/.cache/flotilla}/tools"
readonly DIR="$TOOLS/$TOOL"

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

install_grpcurl() {
    from_conda_forge grpcurl ||
        { have go && GOBIN="$DIR/bin" go install github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.3; }
}

install_cargo-deny() {
    from_conda_forge 'cargo-deny=0.19' ||
        env -u CARGO_TARGET_DIR -C / \
            cargo install --quiet --locked --debug --root "$DIR" --version '~0.19' cargo-deny
}

case "$TOOL" in
    python-grpc) program=python ;;
    grpcurl | cargo-deny)
        program=$TOOL
        command -v "$program" && exit
        ;;
    *)
        echo "tool: unknown tool '$TOOL'; the choices are python-grpc, grpcurl and cargo-deny" >&2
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
    if ! "install_$TOOL" </dev/null >&2; then
        echo "tool: $TOOL is unavailable; scripts/tool.sh lists its sources" >&2
        exit 3
    fi
    touch "$DIR/installed"
fi
echo "$DIR/bin/$program"
