#!/usr/bin/env bash
# Collects the files of the container image in a new directory: the program, its shared libraries, and an empty /data.
# This needs glibc 2.34 or later. Earlier versions load their DNS resolver from a library that ldd does not list.
set -euo pipefail
if [[ $# != 2 || ! -x $1 || -e $2 ]]; then
    echo "usage: bash rootfs.sh BINARY NEW_DIRECTORY" >&2
    exit 2
fi
binary=$(realpath -- "$1") system=$2/system
umask 022

# Running the program fails if a library is missing, which ldd would only print.
"$binary" --version >/dev/null
install -D "$binary" "$system/usr/bin/understudy"
ldd "$binary" | grep -o '/[^ ]*' | while read -r library; do
    install -D "$library" "$system$library"
done
install -D -m 644 -t "$system/usr/share/doc/understudy" "$(dirname "${BASH_SOURCE[0]}")"/../../../LICENSE-*
mkdir -p "$system/etc" "$2/writable/data"
echo 'hosts: files dns' >"$system/etc/nsswitch.conf"
