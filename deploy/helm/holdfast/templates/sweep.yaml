{{- /*
Deletes the temporary blobs that no run can need. The pod reaches the store as the workers do, so it starts from
workerDefaults. It takes none of their further containers, since a sidecar would keep the Job from ending.
*/}}
{{- $blobs := .Values.blobs | default dict }}
{{- $given := $blobs.sweep | default dict }}
{{- if and (include "holdfast.isEnabled" .Values) (include "holdfast.isEnabled" $given) (not (.Values.restore).url) }}
{{- if $blobs.url }}
{{- $cluster := include "holdfast.name" . }}
{{- $own := dict "app.kubernetes.io/name" (print $cluster "-sweep") }}
{{- $inherited := pick (.Values.workerDefaults | default dict)
  "env" "envFrom" "serviceAccountName" "volumes" "volumeMounts" "podSecurityContext" "securityContext"
  "podLabels" "podAnnotations" "nodeSelector" "tolerations" "affinity"
}}
{{- $resources := dict "requests" (dict "cpu" "auto" "memory" "auto") "limits" (dict "memory" "auto") }}
{{- $sweep := mergeOverwrite (dict "resources" $resources) (deepCopy $inherited) (deepCopy $given) }}
{{- include "holdfast.resolveResources" (list $sweep "100m" "blobs.sweep") }}

{{- $holder := $sweep.tokenHolder | default "operator" }}
{{- $rights := get (.Values.tokens.holders | default dict) $holder | default dict }}
{{- if and (eq .Values.tokens.source "chart") (or $rights.services (not (has $rights.role (list "operator" "admin")))) }}
{{- fail (printf "the sweep of blobs.url needs tokens.holders.%s, with the role operator or admin and without `services`; blobs.sweep.tokenHolder chooses another holder" $holder) }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ trunc 46 $cluster }}-sweep # Kubernetes allows 52 characters
  labels:
    {{- include "holdfast.labels" (list $own (dict) $ "commonLabels") | nindent 4 }}
spec:
  schedule: {{ $sweep.schedule | default "17 3 * * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        {{- include "holdfast.labels" (list $own (dict) $ "commonLabels") | nindent 8 }}
    spec:
      # A sweep that hangs would prevent all later ones. An interrupted sweep only leaves files for the next.
      activeDeadlineSeconds: {{ $sweep.activeDeadlineSeconds | default 21600 | int }}
      backoffLimit: 3
      template:
        metadata:
          labels:
            {{- include "holdfast.labels" (list $own $sweep.podLabels $ "blobs.sweep.podLabels") | nindent 12 }}
          {{- with $sweep.podAnnotations }}
          annotations: {{ toJson . }}
          {{- end }}
        spec:
          {{- include "holdfast.pod" (list $ $sweep $own) | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: holdfast
              {{- include "holdfast.nodeImage" . | nindent 14 }}
              command: [holdfast, blobs, sweep]
              env:
                {{- $settings := dict "HOLDFAST_BLOBS" $blobs.url "HOLDFAST_CA" "/holdfast/ca.crt" "HOLDFAST_TOKEN_FILE" "/token/sweep.token" }}
                {{- include "holdfast.env" (list $settings (dict "HOLDFAST_ADDRESS" (print $cluster ":8081")) $sweep.env) | trim | nindent 16 }}
              {{- include "holdfast.container" $sweep | nindent 14 }}
              volumeMounts:
                {{- include "holdfast.mounts" (list (include "holdfast.clientMounts" .) $sweep "blobs.sweep") | nindent 16 }}
          volumes:
            {{- include "holdfast.volumes" (list (include "holdfast.sweepVolumes" (list $cluster $holder)) $sweep "blobs.sweep") | nindent 12 }}
{{- else if $given.args }}
{{- fail "blobs.sweep.args needs blobs.url" }}
{{- end }}
{{- end }}
