{{- if and .Values.migrate.enabled .Values.config }}
# The migration job needs its own copy, because hooks run before Helm creates the relays' ConfigMap.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outbox-relay.fullname" . }}-migrate
  labels:
    {{- include "outbox-relay.componentLabels" (list . "migrate") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  outbox.toml: {{ toJson .Values.config }}
{{- end }}
