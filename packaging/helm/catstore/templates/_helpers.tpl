{{- define "catstore.name" -}}
{{- ternary .Release.Name (printf "%s-catstore" .Release.Name) (contains "catstore" .Release.Name) | trunc 32 | trimSuffix "-" -}}
{{- end -}}

{{/* The domain in which each server has a name. */}}
{{- define "catstore.domain" -}}
{{ include "catstore.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* The host that applications connect to. */}}
{{- define "catstore.host" -}}
{{ include "catstore.name" . }}{{ if .Values.proxy.enabled }}-proxy{{ end }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* All names of the Services, separated by commas. */}}
{{- define "catstore.serviceNames" -}}
{{- $names := list -}}
{{- range list (include "catstore.name" .) (printf "%s-proxy" (include "catstore.name" .)) -}}
{{- $short := printf "%s.%s" . $.Release.Namespace -}}
{{- $names = concat $names (list . $short (printf "%s.svc" $short) (printf "%s.svc.%s" $short $.Values.clusterDomain)) -}}
{{- end -}}
{{- join "," $names -}}
{{- end -}}

{{- define "catstore.tokenSecret" -}}
{{ .Values.tokens.existingSecret | default (printf "%s-tokens" (include "catstore.name" .)) }}
{{- end -}}

{{/* Empty without TLS. */}}
{{- define "catstore.tlsSecret" -}}
{{- if .Values.tls.existingSecret -}}
{{ .Values.tls.existingSecret }}
{{- else if .Values.plaintext -}}
{{- else if .Values.tls.enabled -}}
{{ include "catstore.name" . }}-tls
{{- else -}}
{{- fail "without TLS, tokens and values cross the network in clear; to accept that, as a release that has no TLS must for an upgrade, set plaintext=true" -}}
{{- end -}}
{{- end -}}

{{/* The groups as a JSON array, with their defaults. `--set groups[0].replicas=5` replaces the whole list. */}}
{{- define "catstore.groups" -}}
{{- $groups := list -}}
{{- $names := list -}}
{{- range $index, $given := .Values.groups -}}
{{- $group := merge (dict) ($given | default dict) (dict "name" (ternary "default" "" (eq $index 0)) "replicas" 3) -}}
{{- if or (not $group.name) (has $group.name $names) -}}
{{- fail (printf "groups[%d] needs a name of its own" $index) -}}
{{- end -}}
{{- $names = append $names $group.name -}}
{{- $groups = append $groups $group -}}
{{- end -}}
{{- toJson $groups -}}
{{- end -}}

{{/* Words such as default:3. */}}
{{- define "catstore.replicas" -}}
{{- $words := list -}}
{{- range include "catstore.groups" . | fromJsonArray }}{{ $words = append $words (printf "%s:%d" .name (int .replicas)) }}{{ end -}}
{{- join " " $words -}}
{{- end -}}

{{/* What all running servers must have in common. */}}
{{- define "catstore.credentials" -}}
tokens from {{ include "catstore.tokenSecret" . }} and {{ with include "catstore.tlsSecret" . }}certificates from {{ . }}{{ else }}no TLS{{ end }}
{{- end -}}

{{/* What a StatefulSet cannot change. */}}
{{- define "catstore.volumes" -}}
{{ printf "%s %s" .Values.persistence.size .Values.persistence.storageClassName | trim }}
{{- end -}}

{{/* The names of all servers' pods, as a JSON array. */}}
{{- define "catstore.servers" -}}
{{- $pods := list -}}
{{- range $group := include "catstore.groups" . | fromJsonArray -}}
{{- range until (int $group.replicas) -}}
{{- $pods = append $pods (printf "%s-%s-%d" (include "catstore.name" $) $group.name .) -}}
{{- end -}}
{{- end -}}
{{- toJson $pods -}}
{{- end -}}

{{/* The first three pods of the first group. A smaller group is created by its first pod alone. */}}
{{- define "catstore.peers" -}}
{{- $first := include "catstore.groups" . | fromJsonArray | first -}}
{{- $peers := list -}}
{{- range until (ternary 3 1 (ge (int $first.replicas) 3)) -}}
{{- $peers = append $peers (printf "%s-%s-%d.%s" (include "catstore.name" $) $first.name . (include "catstore.domain" $)) -}}
{{- end -}}
{{- join "," $peers -}}
{{- end -}}

{{/*
The declared databases as a JSON array. Each also has its `name`, its `secret`, and the `port` in its URL. The proxy's port comes
from the name, so that it does not change when another database is added.
*/}}
{{- define "catstore.databases" -}}
{{- $prefix := include "catstore.name" . -}}
{{- $groups := list -}}
{{- range include "catstore.groups" . | fromJsonArray }}{{ $groups = append $groups .name }}{{ end -}}
{{- $secrets := list (printf "%s-tokens" $prefix) (printf "%s-tls" $prefix) (printf "%s-ca" $prefix) -}}
{{- $secrets = concat $secrets (list .Values.tokens.existingSecret .Values.tls.existingSecret .Values.backup.existingSecret) -}}
{{- $ports := list (int .Values.port) 3000 8404 -}}
{{- $databases := list -}}
{{- range $name, $given := .Values.databases -}}
{{- $database := merge (dict "name" $name) ($given | default dict) -}}
{{- if and $database.existingSecret $database.tokens -}}
{{- fail (printf "databases.%s has both existingSecret and tokens; remove one" $name) -}}
{{- end -}}
{{- if and $database.group (not (has $database.group $groups)) -}}
{{- fail (printf "databases.%s.group must be one of: %s" $name (join ", " $groups)) -}}
{{- end -}}
{{- range $limits := values ($database.numbers | default dict) | compact | concat (list $database) -}}
{{- if and (ne ($limits.evict | default "noeviction") "noeviction") (not $limits.maxSize) -}}
{{- fail (printf "in databases.%s, evict needs a maxSize" $name) -}}
{{- end -}}
{{- end -}}

{{- $secret := $database.existingSecret | default (printf "%s-%s" $prefix $name | lower | replace "_" "-") -}}
{{- if has $secret $secrets -}}
{{- fail (printf "the Secret %s has another use; give databases.%s an existingSecret of its own" $secret $name) -}}
{{- end -}}
{{- $secrets = append $secrets $secret -}}

{{- $port := int $.Values.port -}}
{{- if $.Values.proxy.enabled -}}
{{- $port = $database.proxyPort | default (add 10000 (mod (adler32sum $name | atoi) 10000)) | int -}}
{{- if has $port $ports -}}
{{- fail (printf "port %d of the proxy has another use; set databases.%s.proxyPort" $port $name) -}}
{{- end -}}
{{- $ports = append $ports $port -}}
{{- end -}}
{{- $databases = append $databases (merge $database (dict "secret" $secret "port" $port "tokens" (list "first"))) -}}
{{- end -}}
{{- toJson $databases -}}
{{- end -}}

{{/* The options of `catstore database apply` for the limits of a database, or of one of its numbers. */}}
{{- define "catstore.limitOptions" -}}
{{- with .maxSize }} --max-size {{ nospace . }}{{ end }}
{{- if ne (.evict | default "noeviction") "noeviction" }} --evict={{ .evict }}{{ end }}
{{- with .maxTransactionTime }} --max-transaction-time {{ . }}{{ end }}
{{- end -}}

{{/* The following take a list of the root context and a component, which is empty for the servers. */}}

{{- define "catstore.selector" -}}
app.kubernetes.io/name: {{ list "catstore" (last .) | compact | join "-" }}
app.kubernetes.io/instance: {{ (first .).Release.Name }}
{{- end -}}

{{- define "catstore.labels" -}}
{{ include "catstore.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end -}}

{{- define "catstore.podLabels" -}}
{{- $own := include "catstore.selector" . | fromYaml | merge (dict "app.kubernetes.io/part-of" "catstore") -}}
{{- merge $own (first .).Values.podLabels | toYaml -}}
{{- end -}}

{{/* What the specifications of all pods have in common. */}}
{{- define "catstore.pod" -}}
{{- $values := (first .).Values -}}
{{- $component := last . -}}
automountServiceAccountToken: {{ has $component (list "prepare" "init") }}
# A Service named catstore would otherwise set CATSTORE_PORT.
enableServiceLinks: false
imagePullSecrets: {{ toJson $values.imagePullSecrets }}
securityContext: {{ toJson $values.podSecurityContext }}
{{- with $values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- if eq $component "proxy" }}
tolerations: [{operator: Exists}]
{{- else }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations:
  {{- range $values.tolerations }}
  - {{ toJson . }}
  {{- end }}
  {{- if has $component (list "backup" "databases") }}
  # By default, it would stay for five minutes on a node that is off.
  - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
  {{- end }}
{{- end }}
{{- end -}}

{{/* The following take the root context. */}}

{{/* What all containers have in common. */}}
{{- define "catstore.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* The variables, mounts and volumes with which a container runs commands as an admin. */}}
{{- define "catstore.adminEnv" -}}
- {name: CATSTORE_DEPLOYMENT, value: kubernetes}
- {name: CATSTORE_TOKEN_FILE, value: /etc/catstore/tokens/tokens}
{{- if include "catstore.tlsSecret" . }}
- {name: CATSTORE_CA, value: /etc/catstore/tls/ca.crt}
{{- end }}
{{- end -}}

{{- define "catstore.adminMounts" -}}
- {name: scratch, mountPath: /tmp}
- {name: tokens, mountPath: /etc/catstore/tokens, readOnly: true}
{{- if include "catstore.tlsSecret" . }}
- {name: tls, mountPath: /etc/catstore/tls, readOnly: true}
{{- end }}
{{- end -}}

{{/* This takes a component too. Only servers get the private key, and the Secrets need not exist before they are prepared. */}}
{{- define "catstore.adminVolumes" -}}
{{- $root := first . -}}
{{- $optional := eq (last .) "prepare" -}}
- {name: scratch, emptyDir: {}}
- name: tokens
  secret: {secretName: {{ include "catstore.tokenSecret" $root }}, defaultMode: 288, optional: {{ $optional }}} # 0440
{{- with include "catstore.tlsSecret" $root }}
- name: tls
  secret:
    secretName: {{ . }}
    defaultMode: 288
    optional: {{ $optional }}
    {{- if last $ }}
    items: [{key: ca.crt, path: ca.crt}]
    {{- end }}
{{- end }}
{{- end -}}

{{/* The ports of a server, besides its main one, as a JSON array. */}}
{{- define "catstore.otherPorts" -}}
{{- $ports := list -}}
{{- if .Values.sentinel.enabled -}}
{{- $ports = append $ports (dict "name" "sentinel" "port" .Values.sentinel.port) -}}
{{- $ports = append $ports (dict "name" "sentinel-data" "port" .Values.sentinel.dataPort) -}}
{{- end -}}
{{- if .Values.redisCluster.enabled -}}
{{- $ports = append $ports (dict "name" "cluster" "port" .Values.redisCluster.port) -}}
{{- end -}}
{{- toJson $ports -}}
{{- end -}}
