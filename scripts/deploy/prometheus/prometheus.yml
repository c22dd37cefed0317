# The configuration of Prometheus in docker-compose.yml. It finds all containers of a service by DNS.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: coordq
    dns_sd_configs:
      - { names: [worker], type: A, port: 8070 }
      - { names: [supervisor], type: A, port: 8071 }
