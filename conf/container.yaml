# A single node, reachable from the host and other containers (see the Dockerfile).
cluster: raftd
data: /data
# Without TLS, the node starts only with --insecure. For TLS, see conf/compose.yaml.
nodes:
  1: {host: 0.0.0.0, line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
