# One budget covers all groups, because the masters that vote may be in any of them.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "catstore.name" . }}
  labels: {{- include "catstore.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "catstore.selector" . | nindent 6 }}
