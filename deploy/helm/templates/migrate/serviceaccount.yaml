{{- $job := list . "migrate" }}
{{- if and .Values.migrate.enabled (not (include "outbox-relay.job.existingAccount" $job)) }}
# The migration job needs its own account, because hooks run before Helm creates the relays' account.
{{ include "outbox-relay.job.serviceAccount" $job }}
{{- end }}
