# Prints the path of a Redis or PostgreSQL server that is new enough for the benchmarks, and installs the server if necessary.
#   bash jepsen/examples/peers/install.sh redis-server|postgres
# The program in PATH is preferred. Otherwise micromamba installs conda-forge's package into the project's cache, because the packages of
# Debian 12 are too old.
set -euo pipefail

case ${1:-} in
# WAITAOF exists since Redis 7.2.
redis-server) oldest=7.2 package=redis-server=8.8 ;;
# An older PostgreSQL would work, but the published ratios are for this version.
postgres) oldest=18 package=postgresql=18 ;;
*)
    echo "usage: bash ${BASH_SOURCE[0]} redis-server|postgres" >&2
    exit 2
    ;;
esac
name=$1
cache=${XDG_CACHE_HOME:-$HOME/.cache}/understudy

is_new_enough() { # PROGRAM
    local version
    version=$("$1" --version 2>/dev/null) && [[ $version =~ [0-9]+\.[0-9]+ ]] &&
        printf '%s\n' "$oldest" "${BASH_REMATCH[0]}" | sort --version-sort --check=quiet
}

if is_new_enough "$name"; then
    # PostgreSQL's tools are beside the real file. Redis depends on the name under which it is called.
    if [[ $name == postgres ]]; then realpath "$(command -v "$name")"; else command -v "$name"; fi
    exit
fi
mkdir -p "$cache"
# In place of root, the user `nobody` runs PostgreSQL, and usually cannot enter root's home directory. An installation cannot be moved.
if [[ $name == postgres ]] && ((EUID == 0)) && ! setpriv --reuid=65534 --regid=65534 --clear-groups test -x "$cache"; then
    cache=/var/cache/understudy
    umask 022
    mkdir -p "$cache"
fi
prefix=$cache/${package/=/-}
# The lock keeps a concurrent run from deleting an installation that is in progress.
exec 9>"$prefix.lock"
flock 9
if [[ ! -e $prefix/complete ]]; then
    if ! command -v micromamba >/dev/null; then
        echo "peers: PATH has no $name of version $oldest or later, and no micromamba to install it from conda-forge." >&2
        echo "peers: install either of them (https://mamba.readthedocs.io), and run this again" >&2
        exit 2
    fi
    echo "peers: installing $package from conda-forge into $prefix" >&2
    rm -rf "$prefix"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$package" >&2
    touch "$prefix/complete"
fi
echo "$prefix/bin/$name"
