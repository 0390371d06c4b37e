{{/*
`helm upgrade --reuse-values` takes the defaults of the installed chart instead of values.yaml. So each template must
work without the values that an earlier chart lacked.
*/}}

{{/* The name of the nodes' StatefulSet and Service, with which the names of their other objects begin. */}}
{{- define "holdfast.name" -}}
{{- .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* The value of the label holdfast_cluster in Prometheus. An autoscaler's selector allows 63 characters. */}}
{{- define "holdfast.metricsLabel" -}}
{{- $label := printf "%s_%s" .Release.Namespace (include "holdfast.name" .) }}
{{- if gt (len $label) 63 }}{{ trunc 54 $label }}_{{ sha256sum $label | trunc 8 }}{{ else }}{{ $label }}{{ end }}
{{- end }}

{{/* Takes a map, and is empty if that has `enabled: false`. */}}
{{- define "holdfast.isEnabled" -}}
{{- if ne (toString .enabled) "false" }}true{{ end }}
{{- end }}

{{/* Removes the nulls from a map and from the maps in it. Helm does so only where values.yaml has a default. */}}
{{- define "holdfast.removeNulls" -}}
{{- range $key, $value := . }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $ $key }}
{{- else if kindIs "map" $value }}
{{- include "holdfast.removeNulls" $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields of a map that are not empty, as YAML; nothing if all are. */}}
{{- define "holdfast.fields" -}}
{{- $fields := dict }}
{{- range $key, $value := . }}
{{- if $value }}
{{- $_ := set $fields $key $value }}
{{- end }}
{{- end }}
{{- with $fields }}{{ toYaml . }}{{ end }}
{{- end }}

{{/* commonLabels, as JSON. Takes $. Selectors and claim templates never get them, because those can't be changed. */}}
{{- define "holdfast.commonLabels" -}}
{{- $labels := .Values.commonLabels | default dict }}
{{- range $key, $_ := pick $labels "app.kubernetes.io/name" "app.kubernetes.io/component" "holdfast/service" }}
{{- fail (printf "commonLabels must not have %s, because the chart's selectors tell its objects apart by that label" $key) }}
{{- end }}
{{- toJson $labels }}
{{- end }}

{{/* The same, to follow an object's own labels within braces. */}}
{{- define "holdfast.andCommonLabels" -}}
{{- range $key, $value := include "holdfast.commonLabels" . | fromJson }}, {{ quote $key }}: {{ quote $value }}{{ end }}
{{- end }}

{{/* The same, as a line in the metadata of an object that has no labels of its own. */}}
{{- define "holdfast.onlyCommonLabels" -}}
{{- with include "holdfast.commonLabels" . | fromJson }}
  labels: {{ toJson . }}
{{- end }}
{{- end }}

{{/* An object's labels. Takes (list OWN GIVEN $ NAME-OF-THE-VALUE). Selectors rely on the chart's own labels. */}}
{{- define "holdfast.labels" -}}
{{- $labels := mergeOverwrite (include "holdfast.commonLabels" (index . 2) | fromJson) (index . 1 | default dict) }}
{{- range $key, $value := first . }}
{{- if ne (dig $key $value $labels) $value }}
{{- fail (printf "%s must not change %s, because the chart's selectors need the value %s" (last $) $key $value) }}
{{- end }}
{{- end }}
{{- merge $labels (first .) | toYaml }}
{{- end }}

{{/* The names by which clients and workers reach the nodes, as a JSON list. Workers connect to each node. */}}
{{- define "holdfast.clientNames" -}}
{{- $cluster := include "holdfast.name" . }}
{{- $hosts := list $cluster }}
{{- range until (int .Values.nodes.replicas) }}
{{- $hosts = append $hosts (printf "%s-%d.%s-nodes" $cluster . $cluster) }}
{{- end }}
{{- $names := list }}
{{- range $host := $hosts }}
{{- $full := printf "%s.%s" $host $.Release.Namespace }}
{{- $names = concat $names (list $host $full (print $full ".svc") (print $full ".svc.cluster.local")) }}
{{- end }}
{{- concat $names (list "localhost") .Values.tls.extraNames | uniq | toJson }}
{{- end }}

{{/* The loopback address is for `kubectl port-forward`. */}}
{{- define "holdfast.clientAddresses" -}}
{{- prepend .Values.tls.extraAddresses "127.0.0.1" | uniq | toJson }}
{{- end }}

{{/* The names by which nodes recognize each other, as a JSON list. */}}
{{- define "holdfast.nodeNames" -}}
{{- $cluster := include "holdfast.name" . }}
{{- $names := list }}
{{- range until (int .Values.nodes.replicas) }}
{{- $names = append $names (printf "%s-%d" $cluster .) }}
{{- end }}
{{- toJson $names }}
{{- end }}
