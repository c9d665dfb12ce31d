#!/usr/bin/env bash
# Packages a flotilla binary as a tarball and a Debian package, and prints their paths. `make dist` runs it.
#
#   scripts/dist.sh [--for-test] BINARY OUTPUT_DIR
#   scripts/dist.sh --check     only checks that the tools are installed
#
# --for-test marks the package's version with `~test` and skips compression.
#
# The timestamps in the files are SOURCE_DATE_EPOCH, by default the time of the last commit. DEBFULLNAME and
# DEBEMAIL name the package's maintainer. Exits with code 3 if a tool is missing.

set -euo pipefail
umask 022
export LC_ALL=C.UTF-8

# fail CODE MESSAGE...
fail() { echo "dist: ${*:2}" >&2 && exit "$1"; }

for tool in strip dpkg-deb dpkg-shlibdeps; do
    command -v "$tool" >/dev/null || fail 3 "$tool is missing; install it with: apt-get install dpkg-dev"
done
python3 -c 'import tomllib' 2>/dev/null || fail 3 "Python 3.11 or newer is missing"
[ "$*" != --check ] || exit 0

for_test=false
if [ "${1-}" = --for-test ]; then for_test=true && shift; fi
[ $# = 2 ] || fail 2 "usage: scripts/dist.sh [--for-test] BINARY OUTPUT_DIR"
[ -f "$1" ] && [ -x "$1" ] || fail 2 "$1 is not an executable file"
BINARY=$(realpath "$1")
OUTPUT=$(realpath -m "$2")
cd "$(dirname "${BASH_SOURCE[0]}")/.."

: "${SOURCE_DATE_EPOCH:=$(git --git-dir=.git log -1 --format=%ct 2>/dev/null || date +%s)}"
export SOURCE_DATE_EPOCH
VERSION=$("$BINARY" --version | cut -d' ' -f2)
# Commit ids have no order, so the time comes first: apt must see a later commit as an upgrade.
DEB_VERSION=${VERSION%%+*}+$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S)
[[ $VERSION != *+* ]] || DEB_VERSION+=.${VERSION#*+}
if $for_test; then DEB_VERSION+='~test'; fi
MAINTAINER="${DEBFULLNAME:-The Flotilla authors} <${DEBEMAIL:-maintainers@flotilla.invalid}>"
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
readonly BINARY OUTPUT VERSION DEB_VERSION MAINTAINER WORK

# stage PREFIX: writes the files that both formats have.
stage() {
    local share=$1/share
    mkdir -p "$1/bin" "$share"/{doc/flotilla,flotilla,bash-completion/completions,fish/vendor_completions.d} \
        "$share/zsh/site-functions"
    strip --remove-section=.comment -o "$1/bin/flotilla" "$BINARY"
    chmod 755 "$1/bin/flotilla"
    "$BINARY" man "$share/man/man1"
    "$BINARY" completions bash >"$share/bash-completion/completions/flotilla"
    "$BINARY" completions fish >"$share/fish/vendor_completions.d/flotilla.fish"
    "$BINARY" completions zsh >"$share/zsh/site-functions/_flotilla"
    python3 scripts/notices.py >"$share/doc/flotilla/THIRD-PARTY-NOTICES"
    install -m 644 -t "$share/doc/flotilla" README.md CHANGELOG.md
    install -m 644 -t "$share/flotilla" deploy/flotilla.toml
    cp -RL --no-preserve=mode deploy/prometheus deploy/grafana "$share/flotilla"
}

# The tarball has the layout of /usr/local.
build_tarball() {
    local name level=9
    name=flotilla-$VERSION-linux-$(uname -m)
    if $for_test; then level=1; fi
    cp -al "$WORK/common" "$WORK/$name"
    install -m 644 LICENSE "$WORK/$name/share/doc/flotilla"
    mkdir -p "$WORK/$name/lib/systemd/system"
    sed 's|=/usr/bin/|=/usr/local/bin/|' deploy/systemd/flotilla.service \
        >"$WORK/$name/lib/systemd/system/flotilla.service"
    tar -C "$WORK" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
        gzip -n "-$level" >"$OUTPUT/$name.tar.gz"
    echo "$OUTPUT/$name.tar.gz"
}

# Prints the packages that provide the binary's shared libraries, as a Depends field.
library_dependencies() {
    # dpkg-shlibdeps insists on a source package.
    mkdir "$WORK/debian"
    touch "$WORK/debian/control"
    env -C "$WORK" dpkg-shlibdeps -O --warnings=0 deb/usr/bin/flotilla |
        sed 's/^shlibs:Depends=//'
}

build_deb() {
    local root=$WORK/deb doc=$WORK/deb/usr/share/doc/flotilla architecture libraries compression=xz
    if $for_test; then compression=none; fi
    mkdir -p "$root/DEBIAN"
    mv "$WORK/common" "$root/usr"
    mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    install -D -m 644 deploy/flotilla.toml "$root/etc/flotilla/flotilla.toml"
    install -D -m 644 deploy/systemd/flotilla.default "$root/etc/default/flotilla"
    install -D -m 644 deploy/systemd/flotilla.service "$root/lib/systemd/system/flotilla.service"
    install -m 644 deploy/debian/copyright "$doc"
    printf 'flotilla (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.gz.\n\n -- %s  %s\n' \
        "$DEB_VERSION" "$MAINTAINER" "$(date -u -R -d "@$SOURCE_DATE_EPOCH")" >"$doc/changelog"
    gzip -9nf "$doc"/{changelog,*.md,THIRD-PARTY-NOTICES} "$root"/usr/share/man/man1/*

    install -m 755 -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
    install -m 644 -t "$root/DEBIAN" deploy/debian/conffiles
    (cd "$root" && find lib usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
    architecture=$(dpkg --print-architecture)
    libraries=$(library_dependencies)
    local control size
    size=$(du -sk --apparent-size "$root" | cut -f1)
    control=$(sed -e "s/@VERSION@/$DEB_VERSION/; s/@ARCHITECTURE@/$architecture/; s/@SIZE@/$size/" \
        -e "s/@LIBRARIES@/$libraries/" deploy/debian/control)
    echo "${control/@MAINTAINER@/"$MAINTAINER"}" >"$root/DEBIAN/control"
    local file=$OUTPUT/flotilla_${DEB_VERSION}_$architecture.deb
    dpkg-deb --root-owner-group "-Z$compression" --build "$root" "$file" >/dev/null
    echo "$file"
}

mkdir -p "$OUTPUT"
# The directory holds one build, so that a wildcard names one file.
rm -f "$OUTPUT"/{flotilla_*.deb,flotilla-*-linux-*.tar.gz}
stage "$WORK/common"
build_tarball
build_deb
(cd "$OUTPUT" && sha256sum flotilla_*.deb flotilla-*-linux-*.tar.gz >SHA256SUMS)
