# Version 1 of an app, `orders`, and its registration. Each version has its own address, so that the previous one can
# finish its invocations.
# To deploy the next: sed 's/orders-v1/orders-v2/; s/orders:1/orders:2/' app.yaml | kubectl apply -f -
# When `holdfast deployments list` shows that the old one is drained: holdfast deployments remove --drained, then
# kubectl delete deployment,service,job orders-v1
apiVersion: v1
kind: Service
metadata:
  name: orders-v1
  labels: {app.kubernetes.io/name: orders, app.kubernetes.io/version: orders-v1}
spec:
  clusterIP: None # nodes see every pod, and balance the load themselves
  selector: {app.kubernetes.io/version: orders-v1}
  ports:
    - {name: grpc, port: 9080, targetPort: grpc}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders-v1
  labels: {app.kubernetes.io/name: orders, app.kubernetes.io/version: orders-v1}
spec:
  replicas: 2
  strategy: # for changes within one version: never reduce the number of ready pods
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app.kubernetes.io/version: orders-v1}
  template:
    metadata:
      labels: {app.kubernetes.io/name: orders, app.kubernetes.io/version: orders-v1}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60 # longer than HOLDFAST_SHUTDOWN_DEADLINE
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: orders
          image: orders:1
          env:
            - {name: HOLDFAST_BIND, value: "0.0.0.0:9080"}
            - {name: HOLDFAST_CERTIFICATE, value: /tls/tls.crt}
            - {name: HOLDFAST_KEY, value: /tls/tls.key}
            - {name: HOLDFAST_NODES_CA, value: /nodes/ca.crt}
            - {name: HOLDFAST_SHUTDOWN_DEADLINE, value: 45s} # steps that still run then are cut off
          ports:
            - {name: grpc, containerPort: 9080}
          readinessProbe:
            tcpSocket: {port: grpc}
            periodSeconds: 2
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: nodes, mountPath: /nodes, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: tls # a certificate for the name orders-v1, signed by the CA in holdfast-tls
          secret: {secretName: orders-tls, defaultMode: 288} # 0440
        - name: nodes # only the CA certificate: with the key beside it, the app could act as a node
          secret: {secretName: holdfast-peer-tls, items: [{key: ca.crt, path: ca.crt}]}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: orders-v1
  labels: {app.kubernetes.io/name: orders, app.kubernetes.io/version: orders-v1-registration}
spec:
  backoffLimit: 20 # the pods above may take a while to start
  template:
    metadata:
      labels: {app.kubernetes.io/name: orders, app.kubernetes.io/version: orders-v1-registration}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      restartPolicy: OnFailure
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: register
          image: holdfast:0.11.0
          args: [deployments, register, "grpcs://orders-v1:9080"]
          env:
            - {name: HOLDFAST_ADDRESS, value: "holdfast:8081"}
            - {name: HOLDFAST_CA, value: /holdfast/ca.crt}
            - {name: HOLDFAST_TOKEN_FILE, value: /token/operator.token}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: holdfast, mountPath: /holdfast, readOnly: true}
            - {name: token, mountPath: /token, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: holdfast
          secret: {secretName: holdfast-tls, items: [{key: ca.crt, path: ca.crt}]}
        - name: token
          secret: {secretName: holdfast-operator, defaultMode: 288} # 0440
