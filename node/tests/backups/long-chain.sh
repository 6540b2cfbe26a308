#!/usr/bin/env bash
# Makes a chain of small backups, and checks that the last ones are no larger than the first. Then verifies and restores the chain.
#   bash node/tests/backups/long-chain.sh PROGRAM [BACKUPS]
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"
count=${2:-10000}
port=${PORT:-26400}

start_cluster "$port"
create_bank
began=$SECONDS
for ((number = 1; number <= count; number++)); do
    understudy add -n bank "count-$((number % 7))" 1 >/dev/null
    understudy backup next chains --hold test -o json >"report-$((number == 2 ? 2 : 0))"
    if ((number == count / 2)); then
        sleep 2
        half=$(date -u +%FT%T.%3NZ)
        sleep 2
    fi
done
echo "$count backups took $((SECONDS - began)) s"
second=$(jq -r .folder report-2) newest=$(jq -r .folder report-0)
size() { du -sb "$1" | cut -f 1; }
echo "the second backup has $(size "$second") bytes, and the last $(size "$newest")"
(($(size "$newest") < 2 * $(size "$second"))) || fail "the backups grow with the chain"
[[ $newest == */$(printf %05d "$count")-* ]] || fail "$newest is not number $count of its chain"

began=$SECONDS
understudy backup verify "$newest" -o json >verified
echo "verifying took $((SECONDS - began)) s"
jq -e '(.restorable | length) == 1 and .gaps == []' verified >/dev/null || fail "the chain has gaps: $(cat verified)"

stop_servers
start_cluster $((port + 20))
total() { understudy export -n "$1" 2>/dev/null | jq -s 'map(.value.counter) | add'; }
began=$SECONDS
understudy restore "$newest" >/dev/null
echo "restoring took $((SECONDS - began)) s"
[[ $(total bank) == "$count" ]] || fail "the restored total is $(total bank)"
understudy restore "$newest" --only bank --as half --until "$half" >/dev/null
[[ $(total half) == $((count / 2)) ]] || fail "the total at half the time is $(total half)"
echo "passed"
