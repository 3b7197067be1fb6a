# The migration job needs its own account, because hooks run before Helm creates the relays' account.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: outbox-relay-migrate
  labels:
    app.kubernetes.io/name: outbox-relay
    app.kubernetes.io/instance: outbox-relay
    app.kubernetes.io/component: migrate
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
automountServiceAccountToken: false
