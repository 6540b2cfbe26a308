# Prepares Python for run.sh and test.sh, which source this file. It sets `shop` to this directory, and `venv` to the
# cached environment that .ci/python also uses, under the same lock. The library is imported from the checkout.
shop=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
library=$(cd "$shop/../../python" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/understudy
venv=$cache/python-$({ python3 --version && cat "$library/requirements-dev.txt"; } | sha256sum | cut -c 1-12)
export PYTHONDONTWRITEBYTECODE=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PYTHONPATH=$library/src no_grpc_proxy=127.0.0.1

mkdir -p "$cache"
(
    flock 9
    if [[ ! -e $venv/complete ]]; then
        echo "Installing the Python packages in $venv" >&2
        rm -rf "$venv"
        python3 -m venv "$venv"
        "$venv/bin/pip" install --quiet --requirement "$library/requirements-dev.txt"
        touch "$venv/complete"
    fi
    "$venv/bin/python" "$library/hatch_build.py"
) 9>"$venv.lock"
