# A Prometheus configuration that scrapes one gateway. See docs/operations/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The alerts and the dashboard expect this name.
  - job_name: oncewire
    static_configs:
      # The admin_listen address of each gateway.
      - targets: ["127.0.0.1:7081"]
