{{/* The names by which clients and workers reach the nodes, as a JSON list. Workers connect to each node. */}}
{{- define "holdfast.clientNames" -}}
{{- $hosts := list .Release.Name }}
{{- range until (int .Values.nodes.replicas) }}
{{- $hosts = append $hosts (printf "%s-%d.%s-nodes" $.Release.Name . $.Release.Name) }}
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
{{- $names := list }}
{{- range until (int .Values.nodes.replicas) }}
{{- $names = append $names (printf "%s-%d" $.Release.Name .) }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{/* The fields that the pods of nodes and workers share. Takes (list $ VALUES-OF-THE-POD). */}}
{{- define "holdfast.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false # the Services' HOLDFAST_... variables would be read as settings
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with (first .).Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with pick (last .) "serviceAccountName" "nodeSelector" "tolerations" }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The fields that their containers share. Takes the values of the pod. */}}
{{- define "holdfast.container" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- with pick . "command" "args" "envFrom" "resources" }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/*
A container's variables. Takes (list SETTINGS DEFAULTS ENV): the first two map names to values, and the user's list ENV
may replace only defaults. A setting without a value is left out.
*/}}
{{- define "holdfast.env" -}}
{{- $settings := first . }}
{{- $defaults := index . 1 }}
{{- range last . }}
{{- if get $settings .name }}
{{- fail (printf "env must not have %s, because the chart sets it" .name) }}
{{- end }}
{{- $defaults = omit $defaults .name }}
{{- end }}
{{- range $name, $value := merge (dict) $settings $defaults }}
{{- if $value }}
- {name: {{ $name }}, value: {{ quote $value }}}
{{- end }}
{{- end }}
{{- range last . }}
- {{ toJson . }}
{{- end }}
{{- end }}
