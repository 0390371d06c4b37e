{{- if and (include "holdfast.isEnabled" .Values) (.Values.serviceMonitor).enabled }}
{{- $name := include "holdfast.name" . }}
{{- $monitor := .Values.serviceMonitor }}
{{- if and (eq .Values.tokens.source "chart") (not (.Values.tokens.holders).prometheus) }}
{{- fail "serviceMonitor.enabled needs the token of tokens.holders.prometheus" }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ mergeOverwrite (include "holdfast.commonLabels" $ | fromJson) (dict "app.kubernetes.io/name" $name) ($monitor.labels | default dict) | toJson }}
  {{- with $monitor.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  selector: # only one of the two Services, or each node would be counted twice
    matchLabels: {app.kubernetes.io/name: {{ $name }}, holdfast/service: nodes}
  endpoints:
    - port: admin
      scheme: https
      tlsConfig:
        serverName: {{ $name }}
        ca: {secret: {name: {{ $name }}-tls, key: ca.crt}}
      authorization:
        credentials: {name: {{ $name }}-prometheus, key: prometheus.token}
      {{- include "holdfast.fields" (pick $monitor "interval" "scrapeTimeout" "metricRelabelings") | nindent 6 }}
      honorLabels: true
      relabelings:
        - {action: replace, targetLabel: job, replacement: holdfast} # the alerts select this job
        - {action: replace, targetLabel: holdfast_cluster, replacement: {{ include "holdfast.metricsLabel" . | quote }}}
        - {action: labeldrop, regex: service} # in Holdfast's metrics, this label names a service of an app
        {{- range $monitor.relabelings }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
