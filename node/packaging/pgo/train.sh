#!/usr/bin/env bash
# Runs a mixed load on a local cluster, from which the compiler learns which code is hot. Code that never runs here is
# optimised for size. The benchmarks use other keys, requests and numbers of clients.
#   bash node/packaging/pgo/train.sh PROGRAM NEW_DIRECTORY
set -euo pipefail
(($# == 2)) || { echo "usage: bash ${BASH_SOURCE[0]} PROGRAM NEW_DIRECTORY" >&2 && exit 2; }
program=$(realpath "$1")
mkdir "$2"
cd "$2"
unset "${!UNDERSTUDY_@}"
export NO_PROXY='*' no_proxy='*'

"$program" dev --data-dir cluster --port-base 0 --etcd --output json >cluster.json 2>cluster.log &
cluster=$!
# The servers write their profiles only when they stop cleanly.
trap 'kill -TERM $(jobs -p) 2>/dev/null; wait; rm -rf cluster backup' EXIT
for _ in {1..600}; do
    [[ ! -s cluster.json ]] && kill -0 $cluster 2>/dev/null || break
    sleep 0.2
done
# The first member is the manager.
mapfile -t nodes < <(sed -n 's/.*"endpoint": "\(.*\)".*/\1/p' cluster.json | tail -n +2)
((${#nodes[@]} == 3)) || { cat cluster.log >&2 && echo "train.sh: the cluster did not start" >&2 && exit 1; }
export UNDERSTUDY_ENDPOINTS=${nodes[0]},${nodes[1]},${nodes[2]} UNDERSTUDY_DEADLINE_MS=60000

understudy() {
    echo "train.sh: $*" >&2
    "$program" "$@" >/dev/null
}

bench() { # FLAG...
    understudy bench --endpoints "$UNDERSTUDY_ENDPOINTS" --warm-up 0 --duration 2 --keys 30000 --value-size 100 "$@"
}

# Prints a configuration of curl with the requests of a shop: orders that move stock and points, carts, and reads.
shop_requests() { # NAMESPACE COUNT SPANS_SHARDS
    awk -v namespace="$1" -v count="$2" -v spans="$3" -v nodes="${nodes[*]}" '
        function request(method, path, body) {
            printf "%surl = \"%s/v1/%s/%s\"\nrequest = %s\nfail\n", n ? "next\n" : "", node[1 + n % 3], namespace, path, method
            if (body == "") return
            gsub(/\047/, "\\\"", body)
            printf "header = \"Idempotency-Key: order-%d\"\nheader = \"Content-Type: application/json\"\ndata = \"%s\"\n", n, body
        }
        function add(key, delta) { return "{\047op\047:\047add\047,\047key\047:\047" key "\047,\047delta\047:" delta "}" }
        function write(conditions, ops) { request("POST", "transactions", "{\047conditions\047:[" conditions "],\047ops\047:[" ops "]}") }
        BEGIN {
            split(nodes, node)
            for (n = 0; n < count; n++) {
                stock = "stock:{" int(rand() * 3000) "}"
                points = spans ? "points:" int(rand() * 3000) : stock ":sold"
                in_stock = "{\047if\047:\047at_least\047,\047key\047:\047" stock "\047,\047bound\047:-1000}"
                kind = int(rand() * 10)
                if (n < 3000) write("", add("stock:{" n "}", 500))
                else if (kind < 4) write(in_stock, add(stock, -1) "," add(points, 20))
                else if (kind < 6) write(in_stock, add(stock, -2))
                else if (kind < 7) write("", "{\047op\047:\047set\047,\047key\047:\047cart:" n % 7 "\047,\047name\047:\047" n % 300 "\047,\047value\047:\047" stock "\047}")
                else if (kind < 8) write("", "{\047op\047:\047put\047,\047key\047:\047session:" n % 900 "\047,\047value\047:\047" stock "\047}")
                else request("GET", "objects/stock:%7B" int(rand() * 2000) "%7D", "")
            }
        }'
}

shop() { # NAMESPACE SPANS_SHARDS FLAG...
    understudy namespace create "$1" "${@:3}"
    shop_requests "$1" 25000 "$2" >requests
    curl --no-progress-meter --fail-early --parallel --parallel-immediate --parallel-max 40 --config requests >/dev/null
}

shop store 0 --mode in_sync --shards 6
shop chain 1 --mode in_sync --shards 12 --transactions
shop kiosk 0 --mode lazy --shards 2

bench --namespace cache --clients 24 --in-flight 4 --puts 0.5
bench --namespace cache --clients 1 --in-flight 1 --puts 0.7
bench --namespace cache --clients 24 --in-flight 1 --puts 0.6 --transport unary
bench --namespace cache --clients 8 --in-flight 8 --ttl-ms 1000
bench --namespace cache --clients 8 --in-flight 4 --transaction-puts 3 --idempotency-keys
"$program" watch --namespace store >/dev/null 2>&1 &
bench --namespace store --in-sync --clients 24 --in-flight 2 --puts 0.8
understudy bench --endpoints "$UNDERSTUDY_ENDPOINTS" --namespace files --clients 4 --in-flight 2 --keys 300 --value-size 40000 --puts 0.5 --warm-up 0 --duration 2
understudy bench etcd --endpoints "$UNDERSTUDY_ENDPOINTS" --clients 24 --keys 2000 --duration 1
understudy bench etcd --endpoints "$UNDERSTUDY_ENDPOINTS" --clients 24 --keys 2000 --duration 1 --gets

"$program" export --namespace cache >objects
understudy namespace create copy
understudy import objects --namespace copy
understudy count --namespace copy
understudy backup create backup
understudy backup verify backup
understudy bench tls --duration 1 --warm-up 0
