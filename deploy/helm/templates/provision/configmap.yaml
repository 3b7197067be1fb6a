{{- if and (.Values.provision).enabled .Values.config }}
# The provisioning job needs its own copy, because hooks run before Helm creates the relays' ConfigMap.
{{ include "outbox-relay.job.configMap" (list . "provision") }}
{{- end }}
