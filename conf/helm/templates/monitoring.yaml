{{- if .Values.podMonitor.enabled }}
{{- $name := include "raftd.name" . }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "raftd.metadata" (list . "") | nindent 2 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "raftd.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      scheme: https
      interval: {{ .Values.podMonitor.interval }}
      tlsConfig:
        serverName: {{ include "raftd.clientHost" . }}
        ca: {secret: {name: {{ $name }}-user-prometheus, key: ca.crt}}
        cert: {secret: {name: {{ $name }}-user-prometheus, key: tls.crt}}
        keySecret: {name: {{ $name }}-user-prometheus, key: tls.key}
      # The alerts need these two labels.
      relabelings:
        - {action: replace, targetLabel: job, replacement: raftd}
        - {action: replace, targetLabel: cluster, replacement: "{{ .Release.Namespace }}/{{ $name }}"}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "raftd.metadata" (list . "") | nindent 2 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "files/alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
