# Generated from the Helm chart.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftd
  labels:
    app.kubernetes.io/name: raftd
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftd
