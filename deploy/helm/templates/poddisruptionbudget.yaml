apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "outbox-relay.fullname" . }}
  labels:
    {{- include "outbox-relay.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "outbox-relay.labels" . | nindent 6 }}
  # Relays are unready during a broker outage, which must not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
