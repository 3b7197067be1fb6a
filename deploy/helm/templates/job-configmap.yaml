{{- if and .Values.migrate.enabled .Values.config }}
# The migration job needs its own copy, because hooks run before Helm creates the relays' ConfigMap.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-migrate
  labels:
    app.kubernetes.io/name: outbox-relay
    app.kubernetes.io/instance: {{ .Release.Name }}
    app.kubernetes.io/component: migrate
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  outbox.toml: {{ toJson .Values.config }}
{{- end }}
