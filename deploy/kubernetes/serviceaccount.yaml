# The relay does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: outbox-relay
  labels:
    app.kubernetes.io/name: outbox-relay
    app.kubernetes.io/instance: outbox-relay
    app.kubernetes.io/component: relay
automountServiceAccountToken: false
