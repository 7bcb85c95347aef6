# Prometheus on the first machine. discover.sh writes the list of edges.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: edge
    file_sd_configs:
      - files: [/targets/edges.yml]

  - job_name: control-plane
    static_configs:
      - targets: ["127.0.0.1:7900"]
        labels: { instance: control }
