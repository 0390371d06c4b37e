# The workers of an app, `orders`. They connect to the nodes of holdfast.yaml and open no port.
# To deploy: kubectl set image deployment/orders orders=orders:2
# To roll back: kubectl rollout undo deployment/orders
# Generated from deploy/helm by tests/system/production/test_chart.py.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
  labels: {app.kubernetes.io/name: orders, app.kubernetes.io/component: worker}
spec:
  # A new pod takes work for this long before it replaces an old pod. If that work fails, the rollout stalls.
  minReadySeconds: 30
  strategy:
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  selector:
    matchLabels: {app.kubernetes.io/name: orders, app.kubernetes.io/component: worker}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: worker
        app.kubernetes.io/name: orders
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # the Services' HOLDFAST_... variables would be read as settings
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      # Longer than HOLDFAST_SHUTDOWN_DEADLINE, which should be longer than the app's longest step.
      terminationGracePeriodSeconds: 60
      containers:
        - name: orders
          image: orders:1
          env:
            - {name: HOLDFAST_CA, value: "/holdfast/ca.crt"}
            - {name: HOLDFAST_CONCURRENCY, value: "16"}
            - {name: HOLDFAST_CONNECT, value: "holdfast:8081"}
            - {name: HOLDFAST_HEALTH_FILE, value: "/health/worker"}
            - {name: HOLDFAST_MEMORY_MAX, value: "400MiB"}
            - {name: HOLDFAST_PROCESSES, value: "2"}
            - {name: HOLDFAST_SHUTDOWN_DEADLINE, value: "45s"}
            - {name: HOLDFAST_TOKEN_FILE, value: "/token/worker.token"}
          startupProbe:
            exec: {command: [python, -m, holdfast, health]}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 60
          readinessProbe: # the pod has reached the cluster, and does not fail where the old pods work
            exec: {command: [python, -m, holdfast, health, --ready]}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 2
          livenessProbe: # allow more than your longest step that holds the GIL; this allows five minutes
            exec: {command: [python, -m, holdfast, health]}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 10
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "2"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: holdfast, mountPath: /holdfast, readOnly: true}
            - {name: token, mountPath: /token, readOnly: true}
            - {name: health, mountPath: /health}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: holdfast
          secret: {secretName: holdfast-tls, items: [{key: ca.crt, path: ca.crt}]}
        - name: token
          secret: {secretName: orders-token, defaultMode: 288} # 0440
        - name: health
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
---
# Of its two metrics, the autoscaler follows the one that asks for more pods. The queue alone would remove busy pods,
# since it is empty while they keep up. deploy/README.md says how to provide the metrics.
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
        metric: # All services of an app share its workers, so one stands for all.
          name: holdfast_capacity_used_percent
          selector:
            matchLabels: {service: "orders"}
            matchExpressions: # The empty value matches if Prometheus does not set this label.
              - {key: holdfast_cluster, operator: In, values: ["default_holdfast", ""]}
        target: {type: Value, value: "70"}
    - type: External
      external:
        metric: # The autoscaler adds up the series that match.
          name: holdfast_queue_length
          selector:
            matchExpressions:
              - {key: service, operator: In, values: ["orders"]}
              - {key: holdfast_cluster, operator: In, values: ["default_holdfast", ""]}
        target: {type: AverageValue, averageValue: "50"}
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 300
      policies:
        - {type: Pods, value: 1, periodSeconds: 60}
