{{- if not .Values.tokens.existingSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (include "catstore.tokenSecret" .) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "catstore.tokenSecret" . }}
  labels: {{- include "catstore.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, so their token does too.
    helm.sh/resource-policy: keep
data:
  tokens: {{ dig "data" "tokens" (randAlphaNum 64 | b64enc) $existing }}
{{- end }}
