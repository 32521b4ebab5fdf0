apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "raftd.metadata" (list . "") | nindent 2 }}
data:
  raftd.yaml: |
    {{- include "raftd.config" . | nindent 4 }}
