# Three nodes, each with its own machine and disk. deploy/README.md creates their secrets.
# Generated from deploy/helm by tests/system/production/test_chart.py.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast
spec:
  maxUnavailable: 1 # two of three are a quorum
  selector:
    matchLabels: {app.kubernetes.io/name: holdfast}
---
apiVersion: v1
kind: Service
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
spec: # for clients, workers and operators: any node serves any request
  selector: {app.kubernetes.io/name: holdfast}
  ports: # admin has the web UI, the admin API and the metrics
    - {name: http, port: 8080, targetPort: http}
    - {name: grpc, port: 8081, targetPort: grpc}
    - {name: admin, port: 9070, targetPort: admin}
---
apiVersion: v1
kind: Service
metadata:
  name: holdfast-nodes
  labels: {app.kubernetes.io/name: holdfast, holdfast/service: nodes}
spec: # gives each node a DNS name for its peers, for workers and for Prometheus
  clusterIP: None
  publishNotReadyAddresses: true # nodes must reach each other before they can be ready
  selector: {app.kubernetes.io/name: holdfast}
  ports:
    - {name: fabric, port: 5122, targetPort: fabric}
    - {name: grpc, port: 8081, targetPort: grpc}
    - {name: admin, port: 9070, targetPort: admin}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast
  labels: {app.kubernetes.io/name: holdfast}
spec:
  serviceName: holdfast-nodes
  replicas: 3
  podManagementPolicy: Parallel # the first start waits until all nodes are up
  selector:
    matchLabels: {app.kubernetes.io/name: holdfast}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: holdfast
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # the Services' HOLDFAST_... variables would be read as settings
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/name: holdfast
            topologyKey: kubernetes.io/hostname
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 60
      containers:
        - name: holdfast
          image: holdfast:0.11.0
          command: # the first three pods form the cluster; further pods join after `holdfast cluster add`
            - sh
            - -c
            - |
              case "$HOLDFAST_NODE_NAME" in
                holdfast-[0-2]) export HOLDFAST_CLUSTER_NODES="$FOUNDERS" ;;
                *) export HOLDFAST_CLUSTER_JOIN="$FOUNDERS" ;;
              esac
              exec holdfast server
          env:
            - name: HOLDFAST_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: FOUNDERS
              value: holdfast-0=holdfast-0.holdfast-nodes:5122,holdfast-1=holdfast-1.holdfast-nodes:5122,holdfast-2=holdfast-2.holdfast-nodes:5122
            - {name: HOLDFAST_ANNOUNCEMENTS_LABEL, value: "holdfast"}
            - {name: HOLDFAST_CLUSTER_ADDRESS, value: "$(HOLDFAST_NODE_NAME).holdfast-nodes:5122"}
            - {name: HOLDFAST_FOUNDING_BESIDE_BACKUP, value: "wait"}
            - {name: HOLDFAST_LOGGING_FORMAT, value: "json"}
            - {name: HOLDFAST_NODE_PARTITIONS, value: "4"}
            - {name: HOLDFAST_NODE_PROCESSES, value: "1"}
            - {name: HOLDFAST_SECURITY_CERTIFICATE, value: "/tls/tls.crt"}
            - {name: HOLDFAST_SECURITY_ENDPOINT_CA, value: "/tls/ca.crt"}
            - {name: HOLDFAST_SECURITY_KEY, value: "/tls/tls.key"}
            - {name: HOLDFAST_SECURITY_NODE_CA, value: "/peer-tls/ca.crt"}
            - {name: HOLDFAST_SECURITY_NODE_CERTIFICATE, value: "/peer-tls/tls.crt"}
            - {name: HOLDFAST_SECURITY_NODE_KEY, value: "/peer-tls/tls.key"}
            - {name: HOLDFAST_SECURITY_TOKENS, value: "/tokens/tokens.toml"}
          ports:
            - {name: http, containerPort: 8080}
            - {name: grpc, containerPort: 8081}
            - {name: admin, containerPort: 9070}
            - {name: fabric, containerPort: 5122} # each further process uses the next port
          lifecycle: # gives load balancers time to stop routing to this pod
            preStop: {exec: {command: [sleep, "5"]}}
          startupProbe: # recovering a long write-ahead log takes a while
            httpGet: {path: /health, port: admin, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /health, port: admin, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe: # plain /ready would take all pods out of the Service when their disks fill up together
            httpGet: {path: "/ready?for=routing", port: admin, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: peer-tls, mountPath: /peer-tls, readOnly: true}
            - {name: tokens, mountPath: /tokens, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: tls
          secret: {secretName: holdfast-tls, defaultMode: 288} # 0440
        - name: peer-tls
          secret: {secretName: holdfast-peer-tls, defaultMode: 288} # 0440
        - name: tokens
          secret: {secretName: holdfast-tokens, defaultMode: 288} # 0440
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
