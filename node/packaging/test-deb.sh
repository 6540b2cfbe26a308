#!/usr/bin/env bash
# Installs, upgrades, removes and purges the Debian package in a temporary directory, and runs the README's transfer on the
# installed program. Nothing else on this machine is changed.
#   bash node/packaging/test-deb.sh [FILE.deb]     without a file the package is built first
# dpkg runs the package's scripts outside of the directory, which has no shell, and names it to them in DPKG_ROOT.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
PATH=$PATH:/usr/sbin:/sbin

package=${1:-}
if [[ -z $package ]]; then
    package=$(bash "$here/deb.sh" | tail -n 1)
fi
if ((EUID != 0)); then
    command -v fakeroot >/dev/null || { echo "test-deb.sh: run it as root, or install fakeroot" >&2 && exit 1; }
    exec fakeroot bash "$here/$(basename "${BASH_SOURCE[0]}")" "$package"
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
program=$root/usr/bin/understudy

fail() {
    echo "test-deb.sh: $*" >&2
    exit 1
}
there() { # PATHS
    local path
    for path in "$@"; do [[ -e $root$path ]] || fail "$path is missing $after"; done
}
gone() { # PATHS
    local path
    for path in "$@"; do [[ ! -e $root$path ]] || fail "$path is there $after"; done
}
# The directory has none of the packages that ours depends on.
run_dpkg() { dpkg --root="$root" --force-script-chrootless --force-depends "$@" >"$work/told" 2>&1 || fail "$(cat "$work/told")"; }
settings=(/etc/understudy/{manager,node,agent}.toml)
units=(understudy-{manager,node,agent}.service understudy-backup@.{service,timer})

after='after the installation'
mkdir -p "$root/var/lib/dpkg/"{info,updates,triggers}
touch "$root/var/lib/dpkg/status"
run_dpkg --install "$package"
"$program" --version >/dev/null || fail "the program does not run"
there "${settings[@]}" "${units[@]/#//usr/lib/systemd/system/}" /usr/share/man/man1/understudy{,-node,-put}.1.gz
gone /etc/systemd/system /var/lib/understudy # nothing is enabled, and nothing ran
# Some systems tell dpkg to leave out /usr/share/doc, so look into the package.
dpkg-deb --contents "$package" >"$work/contents"
for page in upgrading.md repair.md errors.md guide/quick-start.md operate/repair/disks.md reference/settings.md internals/architecture.md; do
    grep -q "usr/share/doc/understudy/$page$" "$work/contents" || fail "the package lacks the manual's page $page"
done
bash -n "$root/usr/share/bash-completion/completions/understudy" || fail "the completion is no script"
grep -q '^understudy:' "$root/etc/passwd" || fail "there is no user understudy"
for role in manager node agent; do
    status=0
    "$program" config check "$role" "$root/etc/understudy/$role.toml" >"$work/told" 2>&1 || status=$?
    ((status == 2)) || fail "the $role would start before a person set it up"
done

bash "$here/test-transfer.sh" "$program"

if command -v systemd-analyze >/dev/null; then
    # The services are ordered relative to these units. For an unknown key, systemd-analyze only warns, and exits with status 0.
    cp /usr/lib/systemd/system/*.{target,slice} "$root/usr/lib/systemd/system/"
    install -D /bin/sh "$root/bin/sh" # for the uploads of backups
    told=$(systemd-analyze verify --man=no --root="$root" "${units[@]}" 2>&1) || fail "systemd refuses the units: $told"
    [[ -z $told ]] || fail "systemd warns of the units: $told"
else
    echo "systemd-analyze is not installed: the units are not checked"
fi

after='after the upgrade'
mkdir -p "$root/var/lib/understudy/node"
echo precious >"$root/var/lib/understudy/node/data"
echo '# ours' >>"$root/etc/understudy/node.toml"
dpkg-deb --raw-extract "$package" "$work/next"
sed -i 's/^Version: .*/&.1/' "$work/next/DEBIAN/control"
dpkg-deb --root-owner-group -Znone --build "$work/next" "$work/next.deb" >/dev/null
run_dpkg --install "$work/next.deb"
grep -q 'one process after the other' "$work/told" || fail "nobody is told to restart what runs"
grep -q '^# ours' "$root/etc/understudy/node.toml" || fail "the settings were replaced"
there /usr/bin/understudy /var/lib/understudy/node/data

after='after the removal'
run_dpkg --remove understudy
gone /usr/bin/understudy "${units[@]/#//usr/lib/systemd/system/}"
there "${settings[@]}" /var/lib/understudy/node/data

after='after the purge'
run_dpkg --purge understudy
gone "${settings[@]}"
there /var/lib/understudy/node/data
grep -q '^understudy:' "$root/etc/passwd" || fail "the data has lost its owner"
echo "the package installs, upgrades and goes, and the data stays"
