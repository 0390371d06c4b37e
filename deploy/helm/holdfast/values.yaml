enabled: true # With false, the chart installs nothing. A parent chart can use it as its condition.
fullnameOverride: "" # Replaces RELEASE in all names. Set it in a subchart, before you install: another name is another cluster.

image:
  repository: holdfast # Build the image, and push it to a registry that the cluster can reach.
  tag: "" # By default the chart's version.
  digest: "" # Such as sha256:..., which is used instead of the tag.
  pullPolicy: "" # For nodes, and for workers without an imagePullPolicy of their own.
imagePullSecrets: [] # For nodes and workers: [{name: registry}]
commonLabels: {} # For every object and pod, but never for selectors or claim templates.

serviceAccount: # For the nodes and the restore Job. Workers have their own serviceAccountName.
  create: false
  name: "" # With create, the default is RELEASE.
  annotations: {} # With create, such as the cloud role that may write the backup.

nodes:
  replicas: 3 # A further node joins after `holdfast cluster add`. Drain a node before you lower this.
  processes: 1 # For each node. Raise the resources with it: the defaults are for one process.
  partitions: 4 # Raising this later takes a stop: docs/operations/cluster.md#add-partitions-repartitioning
  finishUpgradeAfter: "" # How long `helm rollback` stays possible after an upgrade; by default 7d: docs/operations/upgrading.md
  separateMachines: true # Turn this off only to try the chart on fewer than three machines.
  storage: # Kubernetes can't change these after the installation.
    size: 20Gi
    className: ""
  resources: # `auto` requests 1 CPU and 1Gi, or your limit if that is lower. It limits to 2Gi, or your request if that is higher.
    requests: {cpu: auto, memory: auto}
    limits: {memory: auto}
  # Nodes, workerDefaults and each worker also take these values:
  #   podSecurityContext, securityContext   For the pod and its main container, merged over the defaults; null removes a field.
  #   affinity                              For nodes, in addition to separateMachines.
  #   topologySpreadConstraints             A constraint without a labelSelector selects these pods.
  #   sidecars, initContainers              Lists of further containers.
  #   env                                   For nodes, any setting of docs/reference/settings.md.
  #   podLabels, podAnnotations, priorityClassName, nodeSelector, tolerations, serviceAccountName, envFrom, volumes, volumeMounts

service: # Add the name or address of a load balancer to tls.extraNames or tls.extraAddresses.
  type: "" # ClusterIP, which is the default, NodePort or LoadBalancer.
  annotations: {}
  # Also labels, loadBalancerClass, loadBalancerIP, loadBalancerSourceRanges, externalTrafficPolicy, and nodePorts: {http: 30080}.

ingress:
  enabled: false
  className: ""
  labels: {}
  annotations: {} # The controller must speak HTTPS to the nodes. The chart adds the annotation for ingress-nginx.
  hosts: [] # [{host: holdfast.example.com, paths: [{path: /, pathType: Prefix, port: http}]}]; the port `admin` has the web UI.
  tls: [] # [{secretName: example-com, hosts: [holdfast.example.com]}]

serviceMonitor: # For the Prometheus Operator. It scrapes each node with the token in RELEASE-prometheus.
  enabled: false
  labels: {} # Those by which your Prometheus selects monitors, such as {release: kube-prometheus-stack}.
  # Also annotations, interval, scrapeTimeout, relabelings and metricRelabelings.

backup:
  url: "" # Such as s3://backups/holdfast. Give the credentials in nodes.envFrom, or by serviceAccount.

restore: # While url is set, a Job restores that backup into a new volume, and no node or worker runs: docs/operations/backup.md
  url: ""
  args: [] # Options of `holdfast restore`, such as [--until=2026-03-01T12:00:00Z].

blobs: # Files that pass between steps: docs/handlers/files.md
  url: "" # Such as s3://media/holdfast, for all workers. Give the credentials in workerDefaults.envFrom or .serviceAccountName.
  sweep: # While url is set, a CronJob deletes the temporary blobs that no run can need.
    enabled: true
    schedule: "" # By default daily, "17 3 * * *".
    args: [] # Options of `holdfast blobs sweep`, such as [--keep=30d].
    tokenHolder: "" # The holder in `tokens` whose token it uses; by default operator.
    # Also activeDeadlineSeconds (six hours), resources, and the values of a pod, which start from workerDefaults: deploy/README.md

alerts:
  label: "" # Names this cluster in the webhook's messages. The default is NAMESPACE/RELEASE.
  webhookSecret: "" # A secret of yours whose key `url` names a webhook, such as Slack's, for troubles: docs/operations/monitoring.md

tls:
  # chart: the chart creates two authorities and their certificates, and keeps them when you upgrade or uninstall.
  # cert-manager: cert-manager creates and renews them.
  # existing: you create the secrets RELEASE-tls and RELEASE-peer-tls.
  source: chart
  extraNames: [] # Further DNS names by which clients reach the nodes.
  extraAddresses: [] # The same for IP addresses.
  issuerRef: {} # For cert-manager: your own issuer of the certificate that clients see, such as {name: ca, kind: ClusterIssuer}.

tokens:
  # chart: the chart creates a token for each holder and each app's workers, and keeps it when you upgrade or uninstall.
  # existing: you create the secret RELEASE-tokens, and APP-token for each app. `holders` then has no effect.
  source: chart
  holders: # The token of NAME is the key NAME.token of the secret RELEASE-NAME. A holder may have services and namespaces.
    admin: {role: admin}
    operator: {role: operator}
    client: {role: ingress}
    prometheus: {role: read-only}

workers: {}
# An entry for each app, over the defaults below:
#   orders:
#     image: registry.example.com/orders:1
#     services: [orders]    # Those that its token covers; a name may end in *.
#     imagePullPolicy: Always
#     command: [python, app.py]
#     enabled: true         # With false, the app has no pods, and keeps its token.

workerDefaults:
  replicas: 2 # With autoscaling, the minimum.
  processes: 2
  memoryMax: auto # A larger process is replaced. `auto` follows the memory limit: 400MiB under 2Gi, 1600MiB under 8Gi.
  terminationGracePeriodSeconds: 60 # Running steps are cut off 15 s earlier, or after half of it if that is later.
  resources: # As for nodes, but `auto` requests 2 CPUs.
    requests: {cpu: auto, memory: auto}
    limits: {memory: auto}
  autoscaling: # Needs `concurrency`, the handlers that one process runs at once, and the metrics in deploy/README.md.
    enabled: false
    replicasMax: 20 # At least `replicas`.
    usedPercent: 70 # The share of the workers' concurrency that should be in use.
    queuedPerPod: 50
