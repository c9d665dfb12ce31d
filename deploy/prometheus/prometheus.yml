# An example Prometheus configuration for one Flotilla cluster. wiki/Monitoring.md explains how to set it up.
# Relative paths start at the directory of this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The alert rules and the dashboard expect one job for each cluster, with "flotilla" in its name.
  - job_name: flotilla
    static_configs:
      # The --http address of every node. Do not scrape through a load balancer.
      - targets: ["10.0.0.1:7201", "10.0.0.2:7201", "10.0.0.3:7201"]
    # Remove the rest of this job if the nodes run without --certs-dir.
    scheme: https
    tls_config:
      ca_file: flotilla-ca.crt
    authorization:
      # The token that `flotilla user add prometheus --role monitor` prints.
      credentials_file: flotilla-token
