{{- if and (include "holdfast.isEnabled" .Values) (not (.Values.restore).url) }}
{{- $cluster := include "holdfast.name" . }}
{{- range $name, $given := .Values.workers }}
{{- $app := mergeOverwrite (deepCopy $.Values.workerDefaults) (deepCopy $given) }}
{{- if include "holdfast.isEnabled" $app }}
{{- $path := print "workers." $name }}
{{- $selector := dict "app.kubernetes.io/name" $name "app.kubernetes.io/component" "worker" }}
{{- include "holdfast.resolveResources" (list $app "2" $path) }}
{{- if eq $name $cluster }}
{{- fail (printf "workers.%s has the name of the nodes, so their Service would select its pods; rename it, or set fullnameOverride" $name) }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}, app.kubernetes.io/component: worker{{ include "holdfast.andCommonLabels" $ }}}
spec:
  {{- if not $app.autoscaling.enabled }}
  replicas: {{ $app.replicas }}
  {{- end }}
  # A new pod takes work for this long before it replaces an old pod. If that work fails, the rollout stalls.
  minReadySeconds: 30
  strategy:
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}, app.kubernetes.io/component: worker}
  template:
    metadata:
      labels:
        {{- include "holdfast.labels" (list $selector $app.podLabels $ (print $path ".podLabels")) | nindent 8 }}
      {{- with $app.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "holdfast.pod" (list $ $app $selector) | nindent 6 }}
      # Longer than HOLDFAST_SHUTDOWN_DEADLINE, which should be longer than the app's longest step.
      terminationGracePeriodSeconds: {{ $app.terminationGracePeriodSeconds }}
      containers:
        - name: {{ $name }}
          image: {{ $app.image }}
          {{- with $app.imagePullPolicy | default $.Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          env:
            {{- $settings := dict
              "HOLDFAST_CONNECT" (printf "%s:8081" $cluster)
              "HOLDFAST_CA" "/holdfast/ca.crt"
              "HOLDFAST_TOKEN_FILE" "/token/worker.token"
              "HOLDFAST_PROCESSES" $app.processes
              "HOLDFAST_CONCURRENCY" $app.concurrency
              "HOLDFAST_MEMORY_MAX" (include "holdfast.memoryMax" (list $app $path))
              "HOLDFAST_HEALTH_FILE" "/health/worker"
              "HOLDFAST_BLOBS" ($.Values.blobs).url
            }}
            {{- $grace := int $app.terminationGracePeriodSeconds }}
            {{- $defaults := dict "HOLDFAST_SHUTDOWN_DEADLINE" (printf "%ds" (max (sub $grace 15) (div $grace 2))) }}
            {{- include "holdfast.env" (list $settings $defaults $app.env) | trim | nindent 12 }}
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
          {{- include "holdfast.container" $app | nindent 10 }}
          volumeMounts:
            {{- include "holdfast.mounts" (list (include "holdfast.workerMounts" $) $app $path) | nindent 12 }}
        {{- range $app.sidecars }}
        - {{ toJson . }}
        {{- end }}
      volumes:
        {{- include "holdfast.volumes" (list (include "holdfast.workerVolumes" (list $cluster $name)) $app $path) | nindent 8 }}
{{- if $app.autoscaling.enabled }}
{{- $services := list }}
{{- range $app.services }}
{{- if not (hasSuffix "*" .) }}
{{- $services = append $services . }}
{{- end }}
{{- end }}
{{- if not $services }}
{{- fail (printf "workers.%s: autoscaling needs a service's full name in `services`, by which it selects the metrics" $name) }}
{{- end }}
{{- if not $app.concurrency }}
{{- fail (printf "workers.%s: autoscaling needs `concurrency`; without it, workers that run async steps look idle" $name) }}
{{- end }}
{{- if gt (int $app.replicas) (int $app.autoscaling.replicasMax) }}
{{- fail (printf "workers.%s: `replicas` is the autoscaler's minimum, and %d is above autoscaling.replicasMax, which is %d; raise replicasMax" $name (int $app.replicas) (int $app.autoscaling.replicasMax)) }}
{{- end }}
---
# Of its two metrics, the autoscaler follows the one that asks for more pods. The queue alone would remove busy pods,
# since it is empty while they keep up. deploy/README.md says how to provide the metrics.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}, app.kubernetes.io/component: worker{{ include "holdfast.andCommonLabels" $ }}}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ $app.replicas }}
  maxReplicas: {{ $app.autoscaling.replicasMax }}
  metrics:
    - type: External
      external:
        metric: # All services of an app share its workers, so one stands for all.
          name: holdfast_capacity_used_percent
          selector:
            matchLabels: {service: {{ first $services | quote }}}
            matchExpressions: # The empty value matches if Prometheus does not set this label.
              - {key: holdfast_cluster, operator: In, values: [{{ include "holdfast.metricsLabel" $ | quote }}, ""]}
        target: {type: Value, value: {{ quote $app.autoscaling.usedPercent }}}
    - type: External
      external:
        metric: # The autoscaler adds up the series that match.
          name: holdfast_queue_length
          selector:
            matchExpressions:
              - {key: service, operator: In, values: {{ toJson $services }}}
              - {key: holdfast_cluster, operator: In, values: [{{ include "holdfast.metricsLabel" $ | quote }}, ""]}
        target: {type: AverageValue, averageValue: {{ quote $app.autoscaling.queuedPerPod }}}
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 300
      policies:
        - {type: Pods, value: 1, periodSeconds: 60}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
