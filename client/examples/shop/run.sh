#!/usr/bin/env bash
# Runs the shop with a temporary cluster on loopback.
#   bash client/examples/shop/run.sh BINARY [--port PORT] [--session-seconds SECONDS]
set -euo pipefail

source "$(dirname "${BASH_SOURCE[0]}")/environment.sh"
exec "$venv/bin/python" "$shop/launch.py" "$@"
