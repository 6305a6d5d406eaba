#!/bin/sh
# Installs one release of Meridian, with its etcd. It starts nothing.
set -eu

# `cargo xtask dist` fills these in.
version='@VERSION@'
downloads='@DOWNLOADS@'
checksums='
@CHECKSUMS@'

usage() {
    echo "Usage: sh install.sh [--prefix DIR]

Installs Meridian $version. As root, it installs the package for this system, or else unpacks the archive
into /usr/local. With --prefix, it unpacks the archive into DIR, which needs no root.

It takes the file from beside this script, or downloads it, and checks its SHA-256."
}

fail() {
    echo "error: $*" >&2
    exit 1
}

has() { command -v "$1" >/dev/null; }

# Sets `file`.
choose() {
    case "$(uname -sm)" in
        "Linux x86_64") arch=amd64 ;;
        "Linux aarch64") arch=arm64 ;;
        *) fail "there is no build for $(uname -sm). Compile Meridian with cargo" ;;
    esac
    if [ -z "$prefix" ] && [ -f /etc/debian_version ]; then
        suffix=_$arch.deb
    elif [ -z "$prefix" ] && has rpm; then
        suffix=.$(uname -m).rpm
    else
        suffix=-$arch.tar.gz
    fi
    checksum=$(echo "$checksums" | grep -F -- "$suffix") || fail "this build has no file for $arch"
    file=${checksum##* }
}

# Puts a verified copy of the file into `dir`, where nobody else can change it.
fetch() {
    if [ -f "$0" ] && [ -f "$(dirname "$0")/$file" ]; then
        cp "$(dirname "$0")/$file" "$dir"
    elif [ -z "$downloads" ]; then
        fail "this build is not published. Put $file beside this script, and run 'sh install.sh'"
    elif has curl; then
        curl --fail --location --retry 3 --speed-time 60 --progress-bar --output "$dir/$file" "$downloads/$file"
    else
        fail "curl is not installed. Install it, or copy $downloads/$file into the directory of this script"
    fi
    [ "$(cd "$dir" && sha256sum "$file")" = "$checksum" ] ||
        fail "$file has the wrong checksum, so nothing was installed. Get it again"
}

# unpack PREFIX: installs file by file, because tar would replace links to directories, and change their modes.
unpack() {
    umask 022
    mkdir "$dir/files"
    tar -xzof "$dir/$file" -C "$dir/files"
    (cd "$dir/files" && find . -type f) | while read -r path; do
        mkdir -p -- "$1/${path%/*}"
        # A running node can start its etcd at any time, so no file may be incomplete.
        cp -p -- "$dir/files/$path" "$1/$path.new"
        mv -f -- "$1/$path.new" "$1/$path"
    done
    [ -f "$1/bin/../lib/meridian/etcd" ] ||
        echo "warning: $1/bin is a link, so pass --etcd $1/lib/meridian/etcd to init and join" >&2
}

main() {
    case "$#:${1-}:${2-}" in
        0::) prefix= ;;
        2:--prefix:?*) prefix=$2 ;;
        1:--prefix=?*:) prefix=${1#*=} ;;
        1:--help: | 1:-h:) usage; exit ;;
        *) usage >&2; exit 2 ;;
    esac
    [ -n "$prefix" ] || [ "$(id -u)" = 0 ] || fail "run this as root, or pass --prefix DIR"
    choose
    dir=$(mktemp -d)
    trap 'rm -r "$dir"' EXIT
    trap 'exit 130' INT TERM
    fetch
    case $file in
        *.deb) dpkg --force-confold --install "$dir/$file" ;;
        *.rpm) rpm --upgrade --oldpackage --replacepkgs "$dir/$file" ;;
        *)
            unpack "${prefix:=/usr/local}"
            echo "Installed $prefix/bin/meridian. Next: $prefix/share/doc/meridian/docs/install.md"
            ;;
    esac
}

# Nothing runs if the download of this script was cut short.
main "$@"
