# kubectl apply -k deploy/kubernetes; see docs/operations/deploying.md for the prerequisites.
# The manifests are the Helm chart's default output. Change them in the chart, or patch them here.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: outbox
resources:
  - namespace.yaml
  - config
  - serviceaccount.yaml
  - deployment.yaml
  - poddisruptionbudget.yaml
  # Requires the Prometheus Operator:
  # - podmonitor.yaml
images:
  # Replace with your image.
  - { name: outbox-relay, newName: outbox-relay }
