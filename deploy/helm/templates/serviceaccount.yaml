# The relay does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "outbox-relay.fullname" . }}
  labels:
    {{- include "outbox-relay.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
