{{- $job := list . "provision" }}
{{- if and (.Values.provision).enabled (not (include "outbox-relay.job.existingAccount" $job)) }}
# The provisioning job needs its own account, because hooks run before Helm creates the relays' account.
{{ include "outbox-relay.job.serviceAccount" $job }}
{{- end }}
