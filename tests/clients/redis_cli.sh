#!/bin/sh
# Tests basic commands and the --pipe, --scan, --bigkeys and --stat modes of redis-cli.
set -eu
host="${CATSTORE_ADDRESS%:*}"
port="${CATSTORE_ADDRESS##*:}"
cli() { redis-cli -h "$host" -p "$port" "$@"; }

# expect LABEL PATTERN: fails unless a line of standard input matches PATTERN.
expect() {
    output="$(cat)"
    echo "$output" | grep -q "$2" || {
        echo "$1: no line matches '$2' in:"
        echo "$output" | tail -n 20
        exit 1
    }
}

cli FLUSHDB | expect FLUSHDB '^OK$'
cli SET A happy | expect SET '^OK$'
cli GET A | expect GET '^happy$'
cli -3 GET A | expect 'GET in RESP3' '^happy$'

seq 20000 | sed 's/.*/SET many:& &/' | cli --pipe | expect --pipe '^errors: 0, replies: 20000$'
cli DBSIZE | expect DBSIZE '^20001$'
cli --scan --pattern 'many:*' | sort -u | wc -l | expect --scan '^20000$'
cli --bigkeys | expect --bigkeys '^20001 strings with'
# --stat runs until it is killed. Its first column is the number of keys.
(timeout 3 stdbuf -oL redis-cli -h "$host" -p "$port" --stat -i 1 || true) | expect --stat '^20001 '
cli FLUSHDB | expect FLUSHDB '^OK$'
