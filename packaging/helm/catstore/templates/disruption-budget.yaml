# One budget covers all groups, because the masters that vote may be in any of them. It counts from the values, so a server
# that `kubectl scale` has removed without a drain uses it up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "catstore.name" . }}
  labels: {{- include "catstore.labels" (list . "") | nindent 4 }}
spec:
  minAvailable: {{ sub (include "catstore.servers" . | fromJsonArray | len) 1 }}
  selector:
    matchLabels: {{- include "catstore.selector" (list . "") | nindent 6 }}
