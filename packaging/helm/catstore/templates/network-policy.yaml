{{- if .Values.networkPolicy.enabled }}
{{- $name := include "catstore.name" . }}
{{- $release := dict "app.kubernetes.io/part-of" "catstore" "app.kubernetes.io/instance" .Release.Name }}
{{- $clients := prepend .Values.networkPolicy.clients (dict "podSelector" (dict "matchLabels" $release)) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "catstore.labels" (list . "") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "catstore.selector" (list . "") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 3000
        {{- range include "catstore.otherPorts" . | fromJsonArray }}
        - port: {{ .port }}
        {{- end }}
      from: {{ toJson (ternary (append $clients .Values.networkPolicy.prometheus) $clients .Values.serviceMonitor.enabled) }}
{{- if .Values.proxy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-proxy
  labels: {{- include "catstore.labels" (list . "proxy") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "catstore.selector" (list . "proxy") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ toJson $clients }}
{{- end }}
{{- end }}
