# promtool test rules autoscaling_test.yml
rule_files: [autoscaling.yml]
evaluation_interval: 15s

tests:
  - name: workers that keep up are busy, although nothing is queued, and two nodes report them
    interval: 15s
    input_series:
      - {series: 'holdfast_queue_length{instance="a", service="orders", version="v1"}', values: 0x8}
      - {series: 'holdfast_queue_length{instance="b", service="orders", version="v1"}', values: 0x8}
      - {series: 'holdfast_queue_length{instance="a", service="billing", version="v1"}', values: 0x8}
      - {series: 'holdfast_app_capacity{instance="a", version="v1"}', values: 64x8}
      - {series: 'holdfast_app_capacity{instance="b", version="v1"}', values: 64x8}
      - {series: 'holdfast_app_free_capacity{instance="a", version="v1"}', values: 16x8}
      - {series: 'holdfast_app_free_capacity{instance="b", version="v1"}', values: 16x8}
      - {series: 'holdfast_queue_length{instance="a", service="mail", version="other"}', values: 0x8}
      - {series: 'holdfast_app_capacity{instance="a", version="other"}', values: 8x8}
      - {series: 'holdfast_app_free_capacity{instance="a", version="other"}', values: 8x8}
      - {series: 'holdfast_queue_length{instance="a", service="vacant", version="gone"}', values: 5x8}
    promql_expr_test:
      - expr: holdfast_capacity_used_percent
        eval_time: 2m
        exp_samples:
          - {labels: 'holdfast_capacity_used_percent{service="orders"}', value: 75}
          - {labels: 'holdfast_capacity_used_percent{service="billing"}', value: 75}
          - {labels: 'holdfast_capacity_used_percent{service="mail"}', value: 0}
  - name: an idle cluster does not lower the use of a full one with the same service and version
    interval: 15s
    input_series:
      - {series: 'holdfast_queue_length{holdfast_cluster="shop", service="orders", version="v1"}', values: 0x8}
      - {series: 'holdfast_app_capacity{holdfast_cluster="shop", version="v1"}', values: 64x8}
      - {series: 'holdfast_app_free_capacity{holdfast_cluster="shop", version="v1"}', values: 0x8}
      - {series: 'holdfast_queue_length{holdfast_cluster="staging", service="orders", version="v1"}', values: 0x8}
      - {series: 'holdfast_app_capacity{holdfast_cluster="staging", version="v1"}', values: 64x8}
      - {series: 'holdfast_app_free_capacity{holdfast_cluster="staging", version="v1"}', values: 64x8}
    promql_expr_test:
      - expr: holdfast_capacity_used_percent
        eval_time: 2m
        exp_samples:
          - {labels: 'holdfast_capacity_used_percent{holdfast_cluster="shop", service="orders"}', value: 100}
          - {labels: 'holdfast_capacity_used_percent{holdfast_cluster="staging", service="orders"}', value: 0}
