# The configuration that relays and migrations share. ../outbox.toml links to it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The generated name includes a hash of the content, so a change triggers a rolling restart.
configMapGenerator:
  - name: outbox-relay
    files: [outbox.toml]
