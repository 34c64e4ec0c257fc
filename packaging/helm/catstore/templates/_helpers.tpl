{{- define "catstore.name" -}}
{{- ternary .Release.Name (printf "%s-catstore" .Release.Name) (contains "catstore" .Release.Name) | trunc 32 | trimSuffix "-" -}}
{{- end -}}

{{/* The domain in which each pod has a name. */}}
{{- define "catstore.domain" -}}
{{ include "catstore.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "catstore.selector" -}}
app.kubernetes.io/name: catstore
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "catstore.backupSelector" -}}
app.kubernetes.io/name: catstore-backup
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "catstore.labels" -}}
{{ include "catstore.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- define "catstore.tokenSecret" -}}
{{ .Values.tokens.existingSecret | default (printf "%s-tokens" (include "catstore.name" .)) }}
{{- end -}}

{{/* The first three pods of the first group. A smaller group is created by its first pod alone. */}}
{{- define "catstore.peers" -}}
{{- $first := first .Values.groups | required "groups must not be empty" -}}
{{- $peers := list -}}
{{- range until (ternary 3 1 (ge (int $first.replicas) 3)) -}}
{{- $peers = append $peers (printf "%s-%s-%d.%s" (include "catstore.name" $) $first.name . (include "catstore.domain" $)) -}}
{{- end -}}
{{- join "," $peers -}}
{{- end -}}

{{- define "catstore.ports" -}}
- {name: catstore, port: {{ .Values.port }}, targetPort: catstore}
{{- if .Values.sentinel.enabled }}
- {name: sentinel, port: {{ .Values.sentinel.port }}, targetPort: sentinel}
- {name: sentinel-data, port: {{ .Values.sentinel.dataPort }}, targetPort: sentinel-data}
{{- end }}
{{- if .Values.redisCluster.enabled }}
- {name: cluster, port: {{ .Values.redisCluster.port }}, targetPort: cluster}
{{- end }}
{{- end -}}
