{{- if .Values.migrate.enabled }}
# The migration job needs its own account, because hooks run before Helm creates the relays' account.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "outbox-relay.fullname" . }}-migrate
  labels:
    {{- include "outbox-relay.componentLabels" (list . "migrate") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- with (.Values.migrate.serviceAccount).annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
automountServiceAccountToken: false
{{- end }}
