#!/bin/sh
# Runs the string benchmarks of redis-benchmark, with and without pipelining.
set -eu
for options in '-n 10000' '-n 100000 -P 16'; do
    # shellcheck disable=SC2086
    lines="$(redis-benchmark -h "${CATSTORE_ADDRESS%:*}" -p "${CATSTORE_ADDRESS##*:}" -t ping,set,get,incr,mset -r 10000 --csv $options)"
    echo "$lines"
    # Expect a header, two PING variants, SET, GET, INCR and MSET.
    if [ "$(echo "$lines" | grep -c '^"')" != 7 ]; then
        echo "redis-benchmark $options: some benchmarks did not complete"
        exit 1
    fi
done
