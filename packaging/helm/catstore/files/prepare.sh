#!/bin/sh
# Runs before every installation, upgrade and rollback. It refuses values that the running cluster cannot take, drains the
# servers that are about to be removed, and writes the Secrets. Like the volumes, those outlive the release.
#
# templates/prepare.yaml sets the variables. REPLICAS has words such as default:3, and DATABASES such as shop:SECRET:PORT:first,second.
# UNCONFIRMED has a line of arguments for each `catstore database apply` that must not ask.
# shellcheck disable=SC2153,SC2094,SC2154
set -euf

# Helm shows the log as one quoted string, so a message has neither line breaks nor double quotes.
refuse() {
    echo "Nothing has been changed. $* (If this was a rollback, first roll back to the revision that" \
        "\`helm -n $NAMESPACE history $RELEASE\` calls deployed.)" >&2
    exit 1
}

# Prints the files in the directory $1 as the data of a Secret.
encode() {
    find "$1" -type f | while read -r file; do printf '"%s":"%s"\n' "${file##*/}" "$(base64 -w0 "$file")"; done | paste -sd,
}

# Reads the Secret $1 into `reply`, and returns whether it exists. Refuses unless this release has created it for the purpose $2.
read_secret() {
    request 200 404 "$secrets/$1?pretty=true" || return 1
    [ "$(field catstore/owner)" = "$RELEASE/$2" ] ||
        refuse "The Secret $1 exists, and this release has not created it for $2. Name a Secret of your own in existingSecret," \
            "or delete this one if nothing uses it."
}

# Creates or replaces the Secret $1 for the purpose $2, from the directory with its name.
write_secret() {
    echo "{\"metadata\":{\"name\":\"$1\",\"annotations\":{\"catstore/owner\":\"$RELEASE/$2\"}},\"data\":{$(encode "$1")}}" >body
    if request 201 409 "$secrets" --json @body; then return; fi
    echo "[{\"op\":\"add\",\"path\":\"/data\",\"value\":{$(encode "$1")}}]" >body
    request 200 - "$secrets/$1" -X PATCH -H 'Content-Type: application/json-patch+json' --data-binary @body
}

# Lists the servers' objects of one kind into `reply`, and returns whether there are any.
list() {
    selector="app.kubernetes.io/name=catstore,app.kubernetes.io/instance=$RELEASE"
    request 200 - "$1/namespaces/$NAMESPACE/$2?pretty=true" --get --data-urlencode "labelSelector=$selector"
    [ -n "$(field uid)" ]
}

# Prints the new number of replicas of group $1, or 0.
new_replicas() {
    for word in $REPLICAS "$1:0"; do
        if [ "${word%:*}" = "$1" ]; then echo "${word#*:}" && return; fi
    done
}

check_volumes() {
    list apis/apps/v1 statefulsets || return 0
    for volumes in $(field catstore/volumes | tr ' ' /); do
        [ "$volumes" = "$(echo "$VOLUMES" | tr ' ' /)" ] ||
            refuse "Kubernetes cannot change the volumes of a StatefulSet from $volumes to $VOLUMES. For each pod, run" \
                "\`kubectl -n $NAMESPACE patch pvc data-$first_set-0 -p 'spec: {resources: {requests: {storage: ${VOLUMES%% *}}}}'\`. For each" \
                "group, run \`kubectl -n $NAMESPACE delete statefulset $first_set --cascade=orphan\`, which stops no pod. Then upgrade again." \
                "For a smaller size or another class, omit the patch, and afterwards replace one volume at a time."
    done
}

check_credentials() {
    case "$installed_credentials" in
    *"no TLS") advice=" To go on without TLS, set plaintext=true." ;;
    *) advice="" ;;
    esac
    [ "$is_running" = false ] || [ "$installed_credentials" = "$CREDENTIALS" ] ||
        refuse "The servers have $installed_credentials.$advice They could not reach one with $CREDENTIALS, so all must stop for this" \
            "change. Run \`helm -n $NAMESPACE uninstall $RELEASE --wait --cascade foreground\`, which keeps the volumes and the Secrets. Then install the release" \
            "again with the new values, and restart the applications."
}

# Puts the servers that must be drained into `leaving`.
check_replicas() {
    # The pods of a new first group would create a second cluster.
    case " $installed_replicas" in
    *" ${REPLICAS%%:*}:"*) ;;
    *) refuse "The first entry of groups must be a group that exists. Add a new group at the end of the list." ;;
    esac
    for entry in $installed_replicas; do
        group="${entry%:*}" wanted=$(new_replicas "${entry%:*}")
        [ "$wanted" -lt "${entry#*:}" ] || continue
        [ "$is_running" = true ] ||
            refuse "The volumes are those of the groups and replicas $installed_replicas. Install those, and remove servers" \
                "afterwards. To start without the data, delete the claims of the servers."
        catstore status >report || refuse "Servers can be removed only while the cluster works."
        sed -n "s/^$NAME-$group-\([0-9]*\)  *[0-9][0-9]* .*/\1/p" report | sort -rn >members
        last="$NAME-$group-$(head -n 1 members)"
        [ "$wanted" != 0 ] || [ ! -s members ] ||
            refuse "The values lack group $group, which still has servers. To remove it, first move its data with" \
                "\`kubectl -n $NAMESPACE exec $last -- catstore drain --group $group\`. Then upgrade again, and delete the claims of its pods."
        [ "$wanted" -ge 3 ] || [ "$(wc -l <members)" -lt 3 ] ||
            refuse "With fewer than three servers, group $group would acknowledge writes from one disk. If you want that, run" \
                "\`kubectl -n $NAMESPACE exec $last -- catstore drain $last --accept-fewer-copies\` for each pod that is to go, and upgrade again."
        while read -r ordinal; do
            [ "$ordinal" -lt "$wanted" ] || leaving="$leaving $NAME-$group-$ordinal"
        done <members
    done
}

# A cluster that is down cannot tell, and an upgrade may be what repairs it.
check_limits() {
    echo "$UNCONFIRMED" >declarations
    while read -r database options; do
        [ -n "$database" ] || continue
        # shellcheck disable=SC2086 # These are several arguments.
        catstore database apply "$database" $options --dry-run </dev/null 2>risks && continue
        [ $? = 4 ] || return 0
        refuse "The values lower the limit of $database, or turn its eviction on ($(cat risks)). If you want that, set" \
            "databases.${database%/*}.confirm=true for one upgrade."
    done <declarations
}

# check_database DATABASE SECRET PORT NAME...
check_database() {
    read_secret "$2" "database $1" || return 0
    current=$(sed -n 's/^ *"token-\([^"]*\)": .*/\1/p' reply | paste -sd,)
    database="$1"
    shift 3
    for name; do
        [ -z "$(field "token-$name")" ] || return 0
    done
    refuse "These values would revoke every token of database $database, and lock its application out. Its tokens are named" \
        "$current. List one of those in databases.$database.tokens too, and remove it once the application has restarted."
}

create_token_file() {
    if read_secret "$NAME-tokens" tokens; then return; fi
    mkdir "$NAME-tokens"
    catstore token "$NAME-tokens/tokens" --role monitor --output metrics
    printf %s "$(cut -d ' ' -f 2 metrics)" >"$NAME-tokens/metrics"
    write_secret "$NAME-tokens" tokens
}

# open.sh records the ID of the cluster in this Secret. No database can have its name.
create_cluster_record() {
    if read_secret "$NAME.cluster" cluster; then return; fi
    mkdir "$NAME.cluster"
    write_secret "$NAME.cluster" cluster
}

issue_certificate() {
    mkdir "$NAME-ca" "$NAME-tls"
    if read_secret "$NAME-ca" tls; then
        field catstore-ca.pem | base64 -d >catstore-ca.pem
        field catstore-ca.key | base64 -d >catstore-ca.key
    fi
    # Nothing renews it in a release that nobody upgrades.
    catstore token tls "$NAME" --days 7300 --san "*.$DOMAIN,$CERTIFICATE_NAMES" >/dev/null
    cp catstore-ca.pem catstore-ca.key "$NAME-ca"
    write_secret "$NAME-ca" tls
    cp catstore-ca.pem "$NAME-tls/ca.crt"
    cp "$NAME.pem" "$NAME-tls/tls.crt"
    cp "$NAME.key" "$NAME-tls/tls.key"
    write_secret "$NAME-tls" tls
    CATSTORE_CA=catstore-ca.pem
}

# write_database DATABASE SECRET PORT NAME...: keeps the tokens with these names, and generates those that are missing.
write_database() {
    purpose="database $1" secret="$2" port="$3"
    shift 3
    mkdir "$secret"
    read_secret "$secret" "$purpose" || true
    for name; do
        token=$(field "token-$name" | base64 -d)
        [ -n "$token" ] || token=$(catstore token database)
        printf %s "$token" >"$secret/token-$name"
        echo "$token" >>"$secret/tokens"
    done
    cp "$secret/token-$1" "$secret/token"
    printf %s "$PROTOCOL://default:$(cat "$secret/token")@$HOST:$port" >"$secret/url"
    [ ! -f "${CATSTORE_CA:-}" ] || cp "$CATSTORE_CA" "$secret/ca.crt"
    write_secret "$secret" "$purpose"
}

# Runs the function $1 with the fields of each database.
for_each_database() {
    for fields in $DATABASES; do
        # shellcheck disable=SC2046 # These are several arguments.
        "$1" $(echo "$fields" | tr :, '  ')
    done
}

# Check everything before anything is changed.
first_set="$NAME-${REPLICAS%%:*}" leaving=""
export CATSTORE_MASTER="$first_set-0.$DOMAIN,$first_set-1.$DOMAIN,$first_set-2.$DOMAIN"
if list api/v1 pods; then is_running=true; else is_running=false; fi
if list api/v1 persistentvolumeclaims && request 200 404 "api/v1/namespaces/$NAMESPACE/configmaps/$NAME-installed?pretty=true"; then
    installed_replicas=$(field replicas) installed_credentials=$(field credentials)
    check_credentials
    check_replicas
fi
check_volumes
[ "$is_running" = false ] || check_limits
[ "$CREATES_TOKENS" = false ] || read_secret "$NAME-tokens" tokens || true
[ -z "${CERTIFICATE_NAMES:-}" ] || read_secret "$NAME-tls" tls || true
[ -z "${CERTIFICATE_NAMES:-}" ] || read_secret "$NAME-ca" tls || true
for_each_database check_database

for pod in $leaving; do
    catstore drain "$pod" || {
        echo "Remove the cause, and upgrade again. To keep a pod that has been drained, delete it. It then joins again." >&2
        exit 1
    }
done
create_cluster_record
[ "$CREATES_TOKENS" = false ] || create_token_file
[ -z "${CERTIFICATE_NAMES:-}" ] || issue_certificate
for_each_database write_database
