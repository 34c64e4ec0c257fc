#!/bin/sh
# Opens the first cluster of a release, after recording its ID in a Secret that outlives the release. If the servers lose their
# volumes, the empty cluster that they create then has another ID, and stays closed.
#
# templates/init.yaml sets the variables.
# shellcheck disable=SC2153,SC2154
set -eu
[ "$AWAITS_RESTORE" = false ] || catstore status --wait >/dev/null
request 200 - "$secrets/$RECORD?pretty=true"
cluster=$(field id | base64 -d)
if [ -z "$cluster" ]; then
    cluster=$(catstore init --dry-run)
    request 200 - "$secrets/$RECORD" -X PATCH -H 'Content-Type: application/merge-patch+json' \
        --data-binary "{\"stringData\":{\"id\":\"$cluster\"}}"
fi
# A restore, or an operator, may open the other cluster at any time.
until catstore init --cluster-id "$cluster"; do sleep 5; done
touch open
exec sleep infinity
