{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "catstore.name" . }}
  labels:
    {{- include "catstore.labels" (list . "") | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "catstore.selector" (list . "") | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: catstore
      interval: {{ .Values.serviceMonitor.interval }}
      authorization:
        {{- if .Values.serviceMonitor.tokenSecret.name }}
        credentials: {{ toJson .Values.serviceMonitor.tokenSecret }}
        {{- else if .Values.tokens.existingSecret }}
        {{- fail "serviceMonitor.tokenSecret is required with tokens.existingSecret" }}
        {{- else }}
        credentials: {name: {{ include "catstore.tokenSecret" . }}, key: metrics}
        {{- end }}
      {{- with include "catstore.tlsSecret" . }}
      scheme: https
      tlsConfig:
        serverName: metrics.{{ include "catstore.domain" $ }}
        ca: {secret: {name: {{ . }}, key: ca.crt}}
      {{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "catstore.name" . }}
  labels: {{ merge (include "catstore.labels" (list . "") | fromYaml) .Values.prometheusRule.labels | toJson }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
