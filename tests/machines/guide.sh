#!/usr/bin/env bash
# Runs the commands in the "Three machines" section of docs/operations/deploy.md, with a network namespace for each
# host. Then exercises the cluster, kills one host, lets it rejoin with an empty disk, and checks that no key, value
# or token crossed the network in plaintext.
#
# Usage (as root): tests/machines/guide.sh BINARY
set -euo pipefail
# Become PID 1 in new namespaces, so that all processes, mounts and networks are removed on exit.
[ "$$" = 1 ] || exec unshare --pid --fork --kill-child --mount-proc --net "$0" "$(realpath "$1")"
root="$(realpath "$(dirname "$0")/../..")"
mount -t tmpfs none /run
work="$(mktemp -d)"
trap 'kill -9 -1; sleep 1; rm -rf "$work"' EXIT
cd "$work"
mkdir bin
ln -s "$1" bin/catstore
export PATH="$work/bin:$PATH" work
unset XDG_DATA_HOME https_proxy HTTPS_PROXY
# Each host's home is a subdirectory of $work, so scp is a local copy.
scp() { local to="${*: -1}"; cp -p "${@:1:$#-1}" "$work/${to%:}/"; }
export -f scp

# Connect the hosts to a bridge and capture its traffic.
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
tcpdump_pid=$!

# Retries a command for about a minute until it succeeds.
eventually() {
    for _ in {1..600}; do
        "$@" 2>/dev/null && return
        sleep 0.1
    done
    echo "timed out waiting for: $*"
    return 1
}

# run HOST COMMAND: runs COMMAND in the host's network namespace and home directory.
run() { (cd "$1" && HOME="$PWD" ip netns exec "$1" bash -ec "HOSTNAME=$1; . ./exports; $2" </dev/null); }

# on HOST LINE: emulates typing LINE into a shell on HOST. Exported variables persist. A line that ends in `&`
# runs in the background, and the next one that does not waits until those nodes are ready.
starting=()
on() {
    echo "$1\$ $2" >&2
    case "$2" in
    export*) echo "$2" >>"$1/exports" ;;
    *'&')
        run "$1" "$2" >"log-$((++number))" 2>&1
        starting+=("log-$number")
        ;;
    *)
        for log in "${starting[@]}"; do eventually grep '^ready' "$log" || { cat "$log"; exit 1; }; done
        starting=()
        run "$1" "$2"
        ;;
    esac
}

eventually grep -q listening tcpdump.log
while read -r prompt line; do
    for name in alpha beta gamma; do
        case "$prompt" in "$name\$" | 'all$') on "$name" "$line" ;; esac
    done
done < <(sed -n '/^## Three machines/,/^##/p' "$root/docs/operations/deploy.md")
[ -f alpha/catstore-token ] || { echo 'no "Three machines" commands found in docs/operations/deploy.md'; exit 1; }

curl='curl -fsS --cacert catstore-ca.pem -u ":$(cat catstore-token)"'
on alpha "$curl -X PUT --data-binary secret-value https://beta:3000/kv/secret-key"
on beta 'test "$(catstore get secret-key)" = secret-value'
on gamma 'test "$(redis-cli --tls --cacert catstore-ca.pem -h alpha -p 3000 -a "$(cat catstore-token)" incr secret-visits)" = 1'
on beta 'yes secret-film | head -c 9M >film; catstore put-file secret-film film; tar c film | catstore put secret-photos -'
on gamma 'catstore put secret-session x --ttl 60s; catstore put secret-counter 1 --if-absent; catstore list --limit 10 --keys-only'
on gamma 'catstore backup keys.tar; catstore restore keys.tar --into copy/'
eventually run beta 'catstore status --check | grep "tolerates 1 failure among 3 voters"'
on gamma 'catstore worker 3004 --host 0.0.0.0 --advertise gamma &'
on gamma 'catstore status'
eventually run gamma 'catstore rebalance --accept-fewer-copies | grep "groups are balanced"'
echo "simulating a power failure on alpha"
ip netns pids alpha | xargs kill -9
on beta 'catstore put secret-after x; catstore get copy/secret-film | cmp - film'
echo "restarting alpha with an empty disk"
rm -r alpha/.local/share/catstore
on alpha 'catstore server --peers alpha,beta,gamma &'
on alpha 'test "$(catstore get secret-after --master alpha:3000)" = x'
eventually run alpha 'catstore status --check | grep "tolerates 1 failure among 3 voters"'

# Positive control: a plaintext request must appear in the capture.
run beta 'curl -s http://gamma:3000/plaintext-marker' | grep 'requires TLS'
eventually grep -aq plaintext-marker capture
kill "$tcpdump_pid"
if grep -ac -e secret- -e "$(cat alpha/catstore-token)" -e Authorization -e authorization capture; then exit 1; fi
echo "ok: no key, value or token in $(stat -c %s capture) bytes of captured traffic"
