#!/usr/bin/env bash
# Installs the two wheels in a new virtual environment, and the two tarballs in a new npm project. Each installed server then runs a
# transfer between two shards for its library. The transfer is sent twice, and the money must move once. Rust is not in PATH.
#   bash node/packaging/test-pip-npm.sh DIR
set -euo pipefail

fail() {
    echo "test-pip-npm.sh: $*" >&2
    exit 1
}

(($# == 1)) || fail "usage: bash node/packaging/test-pip-npm.sh DIR"
packages=$(realpath -e -- "$1")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
export PIP_DISABLE_PIP_VERSION_CHECK=1 npm_config_audit=false npm_config_fund=false npm_config_update_notifier=false

# The only programs in PATH besides the installed ones. The links bypass the shims of version managers, which need a full PATH.
mkdir tools
ln -s "$(node --print process.execPath)" tools/node
ln -s "$(npm exec --call 'printenv npm_execpath')" tools/npm
ln -s "$(command -v timeout)" tools/timeout

check_program() { # FILE
    [[ -x $1 && $(head -c 4 "$1") == $'\x7fELF' ]] || fail "$1 is not the executable itself"
}

check_licences() { # DIR
    local name
    for name in MIT APACHE airports; do
        [[ -s $1/LICENSE-$name ]] || fail "$1 lacks LICENSE-$name"
    done
}

# Starts `understudy dev` from BIN_DIR. COMMAND gets a node's address, sends the same transfer of 100 from alice to bob twice,
# and prints both balances.
check_transfer() ( # BIN_DIR COMMAND...
    local run=(env -i "PATH=$1:$work/tools" "TMPDIR=$work" timeout -k 5 120) endpoint key shards balances
    : >dev.log
    "${run[@]}" understudy dev --port-base 0 >dev.log 2>&1 &
    cluster=$!
    trap 'kill $cluster 2>/dev/null || true; wait' EXIT
    until grep -q '^ready' dev.log; do
        kill -0 $cluster 2>/dev/null || fail "$1/understudy starts no cluster: $(cat dev.log)"
        sleep 0.2
    done
    endpoint=$(awk '$1 == "node-1" { print $3; exit }' dev.log)
    "${run[@]}" understudy namespace create bank --mode in_sync --shards 4 --transactions --endpoints "$endpoint" >/dev/null
    shards=$(for key in alice bob; do
        "${run[@]}" understudy add $key 500 --namespace bank --endpoints "$endpoint" -o json | grep '"shard_id"' || exit
    done | sort -u | wc -l)
    ((shards == 2)) || fail "alice and bob are not in two shards"
    balances=$("${run[@]}" "${@:2}" "${endpoint#http://}")
    [[ $balances == '400 600' ]] || fail "the balances after the transfer with $2 are '$balances', not '400 600'"
)

python3 -m venv venv
PATH=$work/tools venv/bin/python -I -m pip install --quiet --no-compile --only-binary :all: \
    "$packages"/understudy_server-*-py3-none-manylinux*.whl "$packages"/understudy_client-*.whl
check_program venv/bin/understudy
check_licences venv/lib/python*/site-packages/understudy_server-*.dist-info/licenses
check_transfer "$work/venv/bin" python -c '
import sys
from understudy_client import Client

with Client([sys.argv[1]]) as client:
    bank = client.namespace("bank")
    transfer = bank.transaction().if_at_least("alice", 100).add("alice", -100).add("bob", 100)
    assert transfer.commit(idempotency_key="rent-june").applied
    assert transfer.commit(idempotency_key="rent-june").duplicate
    print(*(account.value for account in bank.get_many(["alice", "bob"])))
'
echo "the wheels install, and a transfer that is sent twice moves the money once"

mkdir project
cd project
echo '{ "private": true }' >package.json
PATH=$work/tools npm install --prefer-offline --ignore-scripts --loglevel=warn "$packages"/understudy-{server,client}-*.tgz
program=$(node --print 'require.resolve("understudy-server/bin/understudy")')
check_program "$program"
check_licences node_modules/understudy-server
node --eval '
const assert = require("node:assert/strict");
const { os, cpu, libc, scripts } = require("understudy-server/package.json");
assert.deepEqual({ os, cpu, libc, scripts }, { os: ["linux"], cpu: [process.arch], libc: ["glibc"], scripts: undefined });
'
check_transfer "$PWD/node_modules/.bin" node --input-type=module --eval '
import assert from "node:assert/strict";
import { Client } from "understudy-client";

const client = new Client([process.argv[1]]);
const bank = client.namespace("bank");
const transfer = () =>
  bank.transaction().ifAtLeast("alice", 100).add("alice", -100).add("bob", 100).commit({ idempotencyKey: "rent-june" });
assert((await transfer()).applied);
assert((await transfer()).duplicate);
console.log((await bank.getMany(["alice", "bob"])).map((account) => account.value).join(" "));
client.close();
'
echo "the tarballs install, and a transfer that is sent twice moves the money once"
