# For a Prometheus in the Kubernetes cluster, with the nodes in the namespace `default`. Mount ca.crt of the secret
# holdfast-tls, and the secret holdfast-prometheus, at the paths below.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml, autoscaling.yml]

scrape_configs:
  - job_name: holdfast
    static_configs: # each node by name: the Service `holdfast` would answer from a different one each time
      - targets:
          - holdfast-0.holdfast-nodes.default.svc:9070
          - holdfast-1.holdfast-nodes.default.svc:9070
          - holdfast-2.holdfast-nodes.default.svc:9070
        # labels: {holdfast_cluster: default_holdfast} # NAMESPACE_RELEASE, if this Prometheus scrapes several clusters
    scheme: https
    tls_config: {ca_file: /secrets/holdfast-tls/ca.crt, server_name: holdfast}
    authorization: {credentials_file: /secrets/holdfast-prometheus/prometheus.token}
