# The configuration with which prometheus-adapter offers the two metrics of the workers' autoscaler.
externalRules:
  - seriesQuery: '{__name__=~"holdfast_capacity_used_percent|holdfast_queue_length"}'
    metricsQuery: sum by (service) (<<.Series>>{<<.LabelMatchers>>})
    resources: {namespaced: false}
