{{- if and .Values.migrate.enabled .Values.config }}
# The migration job needs its own copy, because hooks run before Helm creates the relays' ConfigMap.
{{ include "outbox-relay.job.configMap" (list . "migrate") }}
{{- end }}
