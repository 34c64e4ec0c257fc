apiVersion: v1
kind: Service
metadata:
  name: {{ include "catstore.name" . }}
  labels: {{- include "catstore.labels" . | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "catstore.selector" . | nindent 4 }}
  ports: {{- include "catstore.ports" . | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "catstore.name" . }}-peers
  labels:
    {{- include "catstore.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  # Pods must reach each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "catstore.selector" . | nindent 4 }}
  ports: {{- include "catstore.ports" . | nindent 4 }}
