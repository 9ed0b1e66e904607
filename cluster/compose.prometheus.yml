# Prometheus configuration for the `metrics` profile of docker-compose.yml: no TLS, no access token.

global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: oarlock
    static_configs:
      - targets: ["node1:7400", "node2:7400", "node3:7400"]
