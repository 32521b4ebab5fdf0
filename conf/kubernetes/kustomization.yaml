# Three nodes with TLS. Create the secret raftd-tls first (`raftd docs helm-chart kustomize`).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: default  # also part of the names in raftd.yaml
resources:
  - statefulset.yaml
  - services.yaml
  - disruption-budget.yaml
configMapGenerator:
  - name: raftd
    files: [raftd.yaml]
images:
  - name: raftd
    newName: localhost/raftd  # replace with the image that you have pushed
    newTag: 0.9.0
