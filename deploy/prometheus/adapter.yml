# The configuration with which prometheus-adapter offers the two metrics of the workers' autoscaler.
# The autoscaler's selector names the service and the cluster.
externalRules:
  - seriesQuery: holdfast_capacity_used_percent
    metricsQuery: max by (service) (<<.Series>>{<<.LabelMatchers>>})
    resources: {namespaced: false}
  - seriesQuery: holdfast_queue_length
    metricsQuery: sum by (service) (<<.Series>>{<<.LabelMatchers>>})
    resources: {namespaced: false}
