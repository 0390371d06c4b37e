{{/* What the nodes share with the Job that restores their backup. Each template takes $. */}}

{{- define "holdfast.nodeImage" -}}
{{- $image := .Values.image -}}
image: {{ $image.repository }}{{ with $image.digest }}@{{ . }}{{ else }}:{{ $image.tag | default .Chart.AppVersion }}{{ end }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* The name of their service account, or nothing for the namespace's default account. */}}
{{- define "holdfast.nodeAccount" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $names := list $account.name .Values.nodes.serviceAccountName | compact | uniq }}
{{- if gt (len $names) 1 }}
{{- fail "serviceAccount.name and nodes.serviceAccountName name different accounts for the nodes; remove one" }}
{{- end }}
{{- if $names }}{{ first $names }}{{ else if $account.create }}{{ include "holdfast.name" . }}{{ end }}
{{- end }}

{{/* The variables that follow HOLDFAST_NODE_NAME. */}}
{{- define "holdfast.nodeEnv" -}}
{{- $name := include "holdfast.name" . }}
{{- $nodes := .Values.nodes }}
{{- $founders := list }}
{{- range until 3 }}
{{- $founders = append $founders (printf "%s-%d=%s-%d.%s-nodes:5122" $name . $name . $name) }}
{{- end -}}
- name: FOUNDERS
  value: {{ join "," $founders }}
{{- with .Values.alerts.webhookSecret }}
- name: HOLDFAST_ALERTS_WEBHOOK_URL
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: url}}
{{- end }}
{{- $settings := dict
  "HOLDFAST_CLUSTER_ADDRESS" (printf "$(HOLDFAST_NODE_NAME).%s-nodes:5122" $name)
  "HOLDFAST_SECURITY_CERTIFICATE" "/tls/tls.crt"
  "HOLDFAST_SECURITY_KEY" "/tls/tls.key"
  "HOLDFAST_SECURITY_NODE_CERTIFICATE" "/peer-tls/tls.crt"
  "HOLDFAST_SECURITY_NODE_KEY" "/peer-tls/tls.key"
  "HOLDFAST_SECURITY_NODE_CA" "/peer-tls/ca.crt"
  "HOLDFAST_SECURITY_TOKENS" "/tokens/tokens.toml"
  "HOLDFAST_NODE_PROCESSES" $nodes.processes
  "HOLDFAST_NODE_PARTITIONS" $nodes.partitions
  "HOLDFAST_UPGRADE_FINISH_AFTER" $nodes.finishUpgradeAfter
  "HOLDFAST_ANNOUNCEMENTS_LABEL" .Values.alerts.label
  "HOLDFAST_BACKUP_URL" .Values.backup.url
}}
{{- $defaults := dict "HOLDFAST_SECURITY_ENDPOINT_CA" "/tls/ca.crt" "HOLDFAST_LOGGING_FORMAT" "json" "HOLDFAST_FOUNDING_BESIDE_BACKUP" "wait" }}
{{- $_ := set $defaults "HOLDFAST_ANNOUNCEMENTS_LABEL" (printf "%s/%s" .Release.Namespace $name | trimPrefix "default/") }}
{{- include "holdfast.env" (list $settings $defaults $nodes.env) | trim | nindent 0 }}
{{- end }}

{{- define "holdfast.nodeMounts" -}}
- {name: data, mountPath: /data}
- {name: tmp, mountPath: /tmp}
- {name: tls, mountPath: /tls, readOnly: true}
- {name: peer-tls, mountPath: /peer-tls, readOnly: true}
- {name: tokens, mountPath: /tokens, readOnly: true}
{{- end }}

{{- define "holdfast.nodeVolumes" -}}
{{- $name := include "holdfast.name" . -}}
- name: tls
  secret: {secretName: {{ $name }}-tls, defaultMode: 288} # 0440
- name: peer-tls
  secret: {secretName: {{ $name }}-peer-tls, defaultMode: 288} # 0440
- name: tokens
  secret: {secretName: {{ $name }}-tokens, defaultMode: 288} # 0440
{{- end }}

{{- define "holdfast.nodeClaim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.nodes.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ .Values.nodes.storage.size }}}
{{- end }}
