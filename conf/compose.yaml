# Three nodes, each with its own volume: docker compose -f conf/compose.yaml up --build
# The beanstalkd ports are published on localhost only, as 11311, 11321 and 11331.
name: raftd

# On first startup, the `certificates` service creates the node and operator certificates
# (docs/operating/security.md). The authority's key stays in the volume `authority`, which no node
# mounts.

x-node: &node
  image: raftd
  pull_policy: never
  restart: unless-stopped
  read_only: true
  configs: [{source: cluster, target: /etc/raftd/raftd.yaml}]
  environment:
    RAFTD_URL: raftds://raftd1,raftd2,raftd3:11301?ca=/tls/ca.pem&certificate=/tls/operator.pem&key=/tls/operator.key

services:
  certificates:
    image: raftd
    build: {context: .., dockerfile: Dockerfile}  # builds the shared image
    configs: [{source: cluster, target: /etc/raftd/raftd.yaml}]
    entrypoint:
      - sh
      - -ec
      - |
        test -e /data/ca.pem || raftd tls init --config /etc/raftd/raftd.yaml --directory /data
        cp -p /data/*.pem /data/node-*.key /data/operator.key /tls
    volumes: ["authority:/data", "tls:/tls"]
  raftd1:
    <<: *node
    depends_on: {certificates: {condition: service_completed_successfully}}
    hostname: raftd1
    command: [--config, /etc/raftd/raftd.yaml, --node, "1"]
    ports: ["127.0.0.1:11311:11300", "127.0.0.1:11312:11301", "127.0.0.1:11314:11303"]
    volumes: ["data1:/data", "tls:/tls:ro"]
  raftd2:
    <<: *node
    depends_on: {certificates: {condition: service_completed_successfully}}
    hostname: raftd2
    command: [--config, /etc/raftd/raftd.yaml, --node, "2"]
    ports: ["127.0.0.1:11321:11300", "127.0.0.1:11322:11301", "127.0.0.1:11324:11303"]
    volumes: ["data2:/data", "tls:/tls:ro"]
  raftd3:
    <<: *node
    depends_on: {certificates: {condition: service_completed_successfully}}
    hostname: raftd3
    command: [--config, /etc/raftd/raftd.yaml, --node, "3"]
    ports: ["127.0.0.1:11331:11300", "127.0.0.1:11332:11301", "127.0.0.1:11334:11303"]
    volumes: ["data3:/data", "tls:/tls:ro"]

configs:
  cluster: {file: ./compose-cluster.yaml}

volumes: {data1: {}, data2: {}, data3: {}, tls: {}, authority: {}}
