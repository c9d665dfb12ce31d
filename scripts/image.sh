#!/usr/bin/env bash
# Packages a flotilla binary as a container image. `make image` runs it.
#
#   scripts/image.sh BINARY NAME [FLAG...]   builds NAME, and NAME:VERSION unless it has a tag; the flags go to `docker build`
#   scripts/image.sh --files BINARY DIR      only writes the files that the image has in /usr/local

set -euo pipefail
umask 022
ROOT=$(dirname "${BASH_SOURCE[0]}")/..

fail() { echo "image: $*" >&2 && exit 2; }

# write_files BINARY DIR
write_files() {
    [ -f "$1" ] && [ -x "$1" ] || fail "$1 is not an executable file; run make build"
    mkdir -p "$2"/{libexec,share/doc/flotilla}
    strip -o "$2/libexec/flotilla" "$1"
    chmod 755 "$2/libexec/flotilla"
    install -m 644 "$ROOT/LICENSE" "$2/share/doc/flotilla"
    (cd "$ROOT" && python3 scripts/notices.py) >"$2/share/doc/flotilla/THIRD-PARTY-NOTICES"
}

[ $# -ge 2 ] || fail "usage: scripts/image.sh BINARY NAME [FLAG...] | --files BINARY DIR"
if [ "$1" = --files ]; then
    write_files "$2" "$3"
    exit
fi

command -v docker >/dev/null || fail "docker is missing; install Docker"
[ "$(uname -s)" = Linux ] || fail "the image needs a Linux binary; compile it in Docker, as deploy/docker/Dockerfile shows"
context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
write_files "$1" "$context/files"
install -D -m 755 -t "$context/deploy/docker" "$ROOT/deploy/docker/flotilla"
cp "$ROOT/deploy/docker/Dockerfile" "$context"
tags=(--tag "$2")
# The Helm chart asks for the version.
[[ ${2##*/} == *:* ]] || tags+=(--tag "$2:$("$1" --version | sed -E 's/.* ([^+ ]+).*/\1/')")
DOCKER_BUILDKIT=1 docker build --target prebuilt "${tags[@]}" "${@:3}" "$context"
