{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "catstore.name" . }}
  labels: {{- include "catstore.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "catstore.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: {{ .Values.port }}
        {{- if .Values.sentinel.enabled }}
        - port: {{ .Values.sentinel.port }}
        - port: {{ .Values.sentinel.dataPort }}
        {{- end }}
        {{- if .Values.redisCluster.enabled }}
        - port: {{ .Values.redisCluster.port }}
        {{- end }}
      from:
        - podSelector:
            matchLabels: {{- include "catstore.selector" . | nindent 14 }}
        {{- if .Values.backup.repository }}
        - podSelector:
            matchLabels: {{- include "catstore.backupSelector" . | nindent 14 }}
        {{- end }}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
        {{- if .Values.serviceMonitor.enabled }}
        - {{ toJson .Values.networkPolicy.prometheus }}
        {{- end }}
{{- end }}
