#!/usr/bin/env bash
# Adds the image, the Helm chart and the Python wheel to the files of `make dist`, and copies all five to
# DIST/release with their checksums. `make release` runs it.
#
#   scripts/release.sh DIST [TAG]     if TAG is given, it must be the binary's version, as in v0.2.0

set -euo pipefail

fail() { echo "release: $*" >&2 && exit 2; }

DIST=$(realpath -m "${1:?usage: scripts/release.sh DIST [TAG]}")
[ -e "$DIST/SHA256SUMS" ] || fail "$DIST has no packages; run make dist first"
(cd "$DIST" && sha256sum --check --quiet SHA256SUMS)
BUILD=$("$DIST/flotilla" --version | cut -d ' ' -f 2)
readonly DIST BUILD VERSION=${BUILD%%+*} OUTPUT=$DIST/release
[ "${2:-v$VERSION}" = "v$VERSION" ] || fail "the tag is $2, but the binary has version $VERSION"
[[ $BUILD != *dirty* ]] || fail "$BUILD was built with uncommitted changes; commit them and run make dist"
HELM=$(scripts/tool.sh helm)
PYTHON=$(scripts/tool.sh python)

rm -rf "$OUTPUT"
mkdir "$OUTPUT"
cp "$DIST"/{flotilla_*.deb,flotilla-*-linux-*.tar.gz} "$OUTPUT"
scripts/image.sh "$DIST/flotilla" flotilla
docker save flotilla:latest "flotilla:$VERSION" | gzip -n >"$OUTPUT/flotilla-image-$VERSION-$(uname -m).tar.gz"
"$HELM" package deploy/helm/flotilla --destination "$OUTPUT"
mv "$OUTPUT"/flotilla-{,chart-}"$VERSION.tgz"
env -C client/python "$PYTHON" -B -m hatchling build -t wheel -d "$OUTPUT"

cd "$OUTPUT"
[ -e "flotilla_client-$VERSION-py3-none-any.whl" ] || fail "the wheel does not have version $VERSION"
sums=$(sha256sum -- *)
tee SHA256SUMS <<<"$sums"
