{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "catstore.name" . }}
  labels:
    {{- include "catstore.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "catstore.selector" . | nindent 6 }}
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
      {{- with .Values.tls.existingSecret }}
      scheme: https
      tlsConfig:
        serverName: metrics.{{ include "catstore.domain" $ }}
        ca: {secret: {name: {{ . }}, key: ca.crt}}
      {{- end }}
{{- end }}
