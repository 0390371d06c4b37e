# The share of an app's concurrency that is in use, for the workers' autoscaler.
groups:
  - name: holdfast-autoscaling
    rules:
      # Every node reports the same processes, by version. The queue's series say which versions serve a service.
      - record: service:holdfast_capacity_used:percent
        expr: |
          100 * (1 -
            sum by (service) (group by (service, version) (holdfast_queue_length) * on (version) group_left avg by (version) (holdfast_app_free_capacity))
            /
            (sum by (service) (group by (service, version) (holdfast_queue_length) * on (version) group_left avg by (version) (holdfast_app_capacity)) > 0)
          )
      - record: holdfast_capacity_used_percent # A scrape sees one instant, so this averages several.
        expr: avg_over_time(service:holdfast_capacity_used:percent[1m])
