#!/bin/sh
# Calls the API of Kubernetes. The templates put this file before prepare.sh and open.sh.
# shellcheck disable=SC2034,SC2153
umask 077
cd /tmp || exit
account=/var/run/secrets/kubernetes.io/serviceaccount
secrets="api/v1/namespaces/$NAMESPACE/secrets"
echo "Authorization: Bearer $(cat $account/token)" >authorization

# request STATUS OTHER_STATUS PATH [OPTION...]: calls Kubernetes, and puts its answer into the file `reply`. Returns true for
# STATUS and false for OTHER_STATUS, and exits otherwise.
request() {
    expected="$1" other="$2" url="https://kubernetes.default.svc:$KUBERNETES_SERVICE_PORT/$3"
    shift 3
    status=$(curl -sS --retry 5 --retry-connrefused --cacert $account/ca.crt -H @authorization -o reply -w '%{http_code}' "$@" "$url") || exit
    case "$status" in
    "$expected") return 0 ;;
    "$other") return 1 ;;
    esac
    echo "Kubernetes answered $status to $url" >&2
    exit 1
}

# Prints every string with this key in `reply`, which has one on each line.
field() { sed -n "s|^ *\"$1\": \"\(.*\)\",*\$|\1|p" reply; }
