{{- $servers := list . "" }}
{{- $otherPorts := include "catstore.otherPorts" . | fromJsonArray }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "catstore.name" . }}
  labels: {{ merge (include "catstore.labels" $servers | fromYaml) .Values.service.labels | toJson }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "catstore.selector" $servers | nindent 4 }}
  ports:
    - {name: catstore, port: {{ .Values.port }}, targetPort: catstore}
    {{- range $otherPorts }}
    - {name: {{ .name }}, port: {{ .port }}}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "catstore.name" . }}-peers
  labels:
    {{- include "catstore.labels" $servers | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  # Pods must reach each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "catstore.selector" $servers | nindent 4 }}
  ports:
    - {name: catstore, port: 3000}
    {{- range $otherPorts }}
    - {name: {{ .name }}, port: {{ .port }}}
    {{- end }}
