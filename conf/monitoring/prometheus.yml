# Scrapes the nodes in conf/cluster.yaml:
#   prometheus --config.file=conf/monitoring/prometheus.yml
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: raftd
    static_configs:
      - targets: ["127.0.0.1:11314", "127.0.0.1:11324", "127.0.0.1:11334"]
        labels: {cluster: example}
