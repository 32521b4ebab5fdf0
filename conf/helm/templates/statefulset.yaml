{{- define "raftd.statefulSet" -}}
{{- $name := include "raftd.name" . -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $change := sub .spec.replicas $.Values.replicas -}}
{{- if and .spec.replicas $.Values.replicas (or (gt $change 2) (lt $change -2)) -}}
{{- fail "set replicas to 5 first: removing four nodes, as a rollback would, costs the quorum" -}}
{{- end -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "raftd.metadata" (list . "") | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # No pod becomes ready without a majority, so all pods must start at once.
  podManagementPolicy: Parallel
  # An update deletes a pod even if another is not ready. The preStop hook then keeps it running.
  # Without a partition, a pod that is deleted out of turn would not get the new values.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  selector:
    matchLabels:
      {{- include "raftd.selector" . | nindent 6 }}
  template:
    metadata:
      {{- include "raftd.podMetadata" (list . "node") | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add .Values.stopTimeoutSeconds 30 }}
      {{- include "raftd.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "raftd.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "raftd.selector" . | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "raftd.selector" . | nindent 14 }}
      containers:
        - name: raftd
          {{- include "raftd.container" . | nindent 10 }}
          # If the cluster has lost all volumes, apply.py adds its users and policies again.
          command: [sh, -c,
                    'python3 -u /setup/apply.py --config /etc/raftd/raftd.yaml & exec "$0" "$@"',
                    raftd]
          args: [serve, --config, /etc/raftd/raftd.yaml, --node, auto]
          lifecycle:
            preStop:
              exec:
                command: [raftd, member, wait-safe, --config, /etc/raftd/raftd.yaml,
                          --allow-shutdown, --wait, "{{ int .Values.stopTimeoutSeconds }}"]
          ports:
            - {name: line, containerPort: 11300}
            - {name: client, containerPort: 11301}
            - {name: peer, containerPort: 11302}
            - {name: http, containerPort: 11303}
            - {name: health, containerPort: 11304}
          # A node does not reply until it has loaded its jobs. Allow ten minutes.
          startupProbe:
            httpGet: {path: /healthz, port: health}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: health}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            periodSeconds: 2
            timeoutSeconds: 2
          # max_memory_bytes in raftd.yaml must fit the memory limit. A CPU limit would delay
          # heartbeats.
          resources:
            requests: {cpu: {{ .Values.cpu }}, memory: {{ .Values.memory }}}
            limits: {memory: {{ .Values.memory }}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/raftd, readOnly: true}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: setup, mountPath: /setup, readOnly: true}
      volumes:
        - name: config
          downwardAPI:
            items:
              - {path: raftd.yaml, fieldRef: {fieldPath: "metadata.annotations['raftd/config']"}}
        - name: setup
          configMap: {name: {{ $name }}-setup}
        - name: tls
          projected:
            defaultMode: 288  # 0440
            sources:
              - secret:
                  name: {{ $name }}-authority
                  items: [{key: tls.crt, path: ca.pem}]
              - secret:
                  name: {{ $name }}-revocations
                  items: [{key: crl.pem, path: crl.pem}]
              {{- range $ordinal, $_ := include "raftd.nodeHosts" . | fromJsonArray }}
              {{- $node := print "node-" (add1 $ordinal) }}
              - secret:
                  name: {{ $name }}-{{ $node }}
                  items: [{key: tls.crt, path: {{ $node }}.pem}, {key: tls.key, path: {{ $node }}.key}]
              {{- end }}
  volumeClaimTemplates:
    # The API server adds apiVersion and kind, so Argo CD would report a difference without them.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
{{- end }}
{{- include "raftd.render" (list . "raftd.statefulSet") }}
