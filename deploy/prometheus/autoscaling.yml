# The share of an app's concurrency that is in use, for the workers' autoscaler.
# It keeps the labels that tell clusters apart: docs/operations/monitoring.md#several-clusters-in-one-prometheus
groups:
  - name: holdfast-autoscaling
    rules:
      # Every node reports the same processes, by version. The queue's series say which versions serve a service.
      - record: service:holdfast_capacity_used:percent
        expr: |
          100 * (1 -
            sum by (holdfast_cluster, job, namespace, cluster, service) (
              group by (holdfast_cluster, job, namespace, cluster, service, version) (holdfast_queue_length)
              * on (holdfast_cluster, job, namespace, cluster, version) group_left
              avg by (holdfast_cluster, job, namespace, cluster, version) (holdfast_app_free_capacity)
            )
            /
            (sum by (holdfast_cluster, job, namespace, cluster, service) (
              group by (holdfast_cluster, job, namespace, cluster, service, version) (holdfast_queue_length)
              * on (holdfast_cluster, job, namespace, cluster, version) group_left
              avg by (holdfast_cluster, job, namespace, cluster, version) (holdfast_app_capacity)
            ) > 0)
          )
      - record: holdfast_capacity_used_percent # A scrape sees one instant, so this averages several.
        expr: avg_over_time(service:holdfast_capacity_used:percent[1m])
