# The workers of an app, `orders`. They connect to the nodes of holdfast.yaml and open no port.
#   holdfast token orders --role worker --service orders --file tokens.toml > worker.token   (then update holdfast-tokens)
#   kubectl create secret generic orders-token --from-file=worker.token
# To deploy: kubectl set image deployment/orders orders=orders:2
# To roll back: kubectl rollout undo deployment/orders
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
  labels: {app.kubernetes.io/name: orders, app.kubernetes.io/component: worker}
spec: # without `replicas`, which the autoscaler sets
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app.kubernetes.io/name: orders, app.kubernetes.io/component: worker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: orders, app.kubernetes.io/component: worker}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Longer than the app's shutdown_deadline (30 s by default), which should be longer than its longest step.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: orders
          image: orders:1
          env:
            - {name: HOLDFAST_CONNECT, value: "holdfast:8081"}
            - {name: HOLDFAST_CA, value: /holdfast/ca.crt}
            - {name: HOLDFAST_TOKEN_FILE, value: /token/worker.token}
            - {name: HOLDFAST_PROCESSES, value: "2"}
            - {name: HOLDFAST_MEMORY_MAX, value: 400MiB} # four processes run while both are replaced
            - {name: HOLDFAST_HEALTH_FILE, value: /health/worker}
          startupProbe:
            exec: {command: [python, -m, holdfast, health]}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 60
          readinessProbe: # a rollout waits until the new pod has reached the cluster
            exec: {command: [python, -m, holdfast, health, --ready]}
            periodSeconds: 10
            timeoutSeconds: 10
          livenessProbe: # allow more than your longest step that holds the GIL; this allows five minutes
            exec: {command: [python, -m, holdfast, health]}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 10
          resources:
            requests: {cpu: "2", memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: holdfast, mountPath: /holdfast, readOnly: true}
            - {name: token, mountPath: /token, readOnly: true}
            - {name: health, mountPath: /health}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: holdfast
          secret: {secretName: holdfast-tls, items: [{key: ca.crt, path: ca.crt}]}
        - name: token
          secret: {secretName: orders-token, defaultMode: 288} # 0440
        - name: health
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
---
# Needs an adapter that offers Prometheus's series as external metrics, such as prometheus-adapter. Each node reports its
# own part of the queue, and the autoscaler adds up the series that the selector matches.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: orders
  labels: {app.kubernetes.io/name: orders, app.kubernetes.io/component: worker}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: orders}
  minReplicas: 2
  maxReplicas: 20
  metrics:
    - type: External
      external:
        metric:
          name: holdfast_queue_length
          selector: {matchLabels: {service: orders}}
        target: {type: AverageValue, averageValue: "50"} # queued invocations for each pod
  behavior:
    scaleDown: # An empty queue does not mean that the workers are idle, so remove them slowly.
      stabilizationWindowSeconds: 300
      policies:
        - {type: Pods, value: 1, periodSeconds: 60}
