#!/usr/bin/env bash
# tests/machines.sh PROGRAM, as root: the recipe "Three machines" of docs/operations.md as it stands there, in network namespaces, then the
# story of the README. Nothing that was captured between the machines may show a key, a value or a token.
set -euo pipefail
# All processes, mounts and networks end with this script.
[ "$$" = 1 ] || exec unshare --pid --fork --kill-child --mount-proc --net "$0" "$(realpath "$1")"
root="$(realpath "$(dirname "$0")/..")"
mount -t tmpfs none /run
work="$(mktemp -d)"
trap 'kill -9 -1; sleep 1; rm -rf "$work"' EXIT
cd "$work"
mkdir bin
ln -s "$1" bin/catstore
export PATH="$work/bin:$PATH" work
unset XDG_DATA_HOME https_proxy HTTPS_PROXY
scp() { local to="${*: -1}"; cp -p "${@:1:$#-1}" "$work/${to%:}/"; }
export -f scp

ip link add switch up type bridge
echo 127.0.0.1 localhost >hosts
number=0
for name in alpha beta gamma; do
    mkdir "$name" && touch "$name/exports"
    echo "10.9.0.$((++number)) $name" >>hosts
    ip netns add "$name"
    ip link add "to-$name" master switch up type veth peer name eth0 netns "$name"
    ip -n "$name" -batch - <<<"address add 10.9.0.$number/24 dev eth0"$'\nlink set eth0 up\nlink set lo up'
done
mount --bind hosts /etc/hosts
tcpdump -Z root -B 65536 -U -i switch -w capture 2>tcpdump.log &
capturing=$!

eventually() { for _ in {1..600}; do "$@" 2>/dev/null && return; sleep 0.1; done; echo "in vain: $*"; return 1; }
run() { (cd "$1" && HOME="$PWD" ip netns exec "$1" bash -ec "HOSTNAME=$1; . ./exports; $2" </dev/null); }
on() { # on MACHINE LINE
    echo "$1\$ $2" >&2
    case "$2" in
    export*) echo "$2" >>"$1/exports" ;;
    *'&') run "$1" "$2" >"log-$((++number))" 2>&1; eventually grep '^ready' "log-$number" || { cat "log-$number"; exit 1; } ;;
    *) run "$1" "$2" ;;
    esac
}
eventually grep -q listening tcpdump.log
while read -r prompt line; do
    for name in alpha beta gamma; do
        case "$prompt" in "$name\$" | 'all$') on "$name" "$line" ;; esac
    done
done < <(sed -n '/^## Three machines/,/^##/p' "$root/docs/operations.md")

curl='curl -fsS --cacert catstore-ca.pem -u ":$(cat catstore-token)"'
on alpha "$curl -X PUT --data-binary secret-value https://beta:3001/kv/secret-key"
on beta 'test "$(catstore get secret-key)" = secret-value'
on gamma 'test "$(redis-cli --tls --cacert catstore-ca.pem -h alpha -p 3000 -a "$(cat catstore-token)" incr secret-visits)" = 1'
on beta 'yes secret-film | head -c 9M >film; catstore put-file secret-film film; tar c film | catstore put secret-photos -'
on gamma 'catstore put secret-session x --ttl 60s; catstore put secret-counter 1 --if-absent; catstore list --limit 10 --keys-only'
on gamma 'catstore backup keys.tar; catstore restore keys.tar --into copy/'
eventually run beta 'catstore status | grep "any 1 of 3 may be lost" && catstore status | grep "any 1 of 3 masters"'
on gamma 'catstore worker 3004 --host 0.0.0.0 --advertise gamma &'
eventually run gamma 'catstore rebalance --accept-fewer-copies | grep "has its share"'
echo "alpha loses its power"
ip netns pids alpha | xargs kill -9
on beta 'catstore put secret-after it; catstore get copy/secret-film | cmp - film'

# What is sent in plain is found: the capture is not blind.
run beta 'curl -s http://gamma:3001/in-plain' | grep 'only TLS'
eventually grep -aq in-plain capture
kill "$capturing"
if grep -ac -e secret- -e "$(cat alpha/catstore-token)" -e Authorization -e authorization capture; then exit 1; fi
echo "ok: no key, value or token in $(stat -c %s capture) bytes between the machines"
