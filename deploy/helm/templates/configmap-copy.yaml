{{- if .Values.config }}
# Helm deletes the previous ConfigMap as soon as a rollout begins, but it leaves hooks in place. An old pod that is
# replaced during the rollout starts from this copy.
{{- /* With `helm.sh/resource-policy: keep` instead, Helm 3 could not roll back to a revision whose ConfigMap was kept. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outbox-relay.configMap" . }}-copy
  labels:
    {{- include "outbox-relay.componentLabels" (list . "config-copy") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation
data:
  outbox.toml: {{ toJson .Values.config }}
{{- end }}
