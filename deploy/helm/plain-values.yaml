# The values from which deploy/kubernetes/holdfast.yaml and worker.yaml are generated.
tls: {source: existing}
tokens: {source: existing}
workers:
  orders:
    image: orders:1
    services: [orders]
    concurrency: 16
    autoscaling: {enabled: true}
