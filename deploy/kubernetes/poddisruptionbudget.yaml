apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: outbox-relay
  labels:
    app.kubernetes.io/name: outbox-relay
    app.kubernetes.io/instance: outbox-relay
    app.kubernetes.io/component: relay
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: outbox-relay
      app.kubernetes.io/instance: outbox-relay
      app.kubernetes.io/component: relay
  # Relays are unready during a broker outage, which must not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
