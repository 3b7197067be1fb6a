{{- if dig "create" true (.Values.serviceAccount | default dict) }}
# The relay does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "outbox-relay.serviceAccountName" . }}
  labels:
    {{- include "outbox-relay.labels" . | nindent 4 }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
