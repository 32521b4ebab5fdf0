# One node: raftd serve --config conf/single.yaml
cluster: raftd
data: single-data            # relative to this file; the node uses single-data/1
nodes:
  1: {host: 127.0.0.1, line: 11300, client: 11301, peer: 11302, http: 11303}
