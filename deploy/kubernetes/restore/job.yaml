# Restores a backup into a new volume for the first node, before any node starts: docs/operations/backup.md
# Generated from deploy/helm by tests/system/production/test_chart.py.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-holdfast-0 # the StatefulSet finds it by this name
  labels: {app.kubernetes.io/name: holdfast}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: holdfast-restore-1 # a Job can't be changed, so each try has its own
  labels:
    app.kubernetes.io/name: holdfast-restore
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: holdfast-restore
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
      restartPolicy: Never
      containers:
        - name: holdfast
          image: holdfast:0.11.0
          command: [holdfast, restore]
          args: ["s3://backups/holdfast"]
          env:
            - {name: HOLDFAST_NODE_NAME, value: holdfast-0}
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
            - {name: HOLDFAST_CLUSTER_NODES, value: $(FOUNDERS)}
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
        - {name: data, persistentVolumeClaim: {claimName: data-holdfast-0}}
        - {name: tmp, emptyDir: {}}
        - name: tls
          secret: {secretName: holdfast-tls, defaultMode: 288} # 0440
        - name: peer-tls
          secret: {secretName: holdfast-peer-tls, defaultMode: 288} # 0440
        - name: tokens
          secret: {secretName: holdfast-tokens, defaultMode: 288} # 0440
