# Generated from the Helm chart.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftd
  labels:
    app.kubernetes.io/name: raftd
spec:
  serviceName: raftd
  # No pod becomes ready without a majority, so all pods must start at once.
  podManagementPolicy: Parallel
  # An update deletes a pod even if another is not ready. The preStop hook then keeps it running.
  # Without a partition, a pod that is deleted out of turn would not get the new values.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  selector:
    matchLabels:
      app.kubernetes.io/name: raftd
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftd
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 3630
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: raftd
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: raftd
      containers:
        - name: raftd
          image: raftd
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command: [raftd]
          args: [serve, --config, /etc/raftd/raftd.yaml, --node, auto]
          lifecycle:
            preStop:
              exec:
                command: [raftd, member, wait-safe, --config, /etc/raftd/raftd.yaml,
                          --allow-shutdown, --wait, "3600"]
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
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/raftd, readOnly: true}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: config
          configMap: {name: raftd}
        - name: tls
          secret: {secretName: raftd-tls, defaultMode: 0440}
  volumeClaimTemplates:
    # The API server adds apiVersion and kind, so Argo CD would report a difference without them.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
