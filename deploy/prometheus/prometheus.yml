global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: holdfast
    static_configs:
      - targets: [node-1:9070, node-2:9070, node-3:9070] # every node, also those that you add later
        # labels: {holdfast_cluster: shop} # if this Prometheus scrapes several clusters
    # With TLS and tokens (docs/operations/security.md):
    # scheme: https
    # tls_config: {ca_file: /etc/prometheus/ca.crt}
    # authorization: {credentials_file: /etc/prometheus/prometheus.token}
