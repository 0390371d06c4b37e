{{/* The mounts of the workers and of the sweep of their blobs. */}}
{{- define "holdfast.clientMounts" -}}
- {name: tmp, mountPath: /tmp}
- {name: holdfast, mountPath: /holdfast, readOnly: true}
- {name: token, mountPath: /token, readOnly: true}
{{- end }}

{{- define "holdfast.workerMounts" -}}
{{ include "holdfast.clientMounts" . }}
- {name: health, mountPath: /health}
{{- end }}

{{/* Takes (list NAME-OF-THE-CLUSTER NAME-OF-THE-APP). */}}
{{- define "holdfast.workerVolumes" -}}
- name: holdfast
  secret: {secretName: {{ first . }}-tls, items: [{key: ca.crt, path: ca.crt}]}
- name: token
  secret: {secretName: {{ last . }}-token, defaultMode: 288} # 0440
- name: health
  emptyDir: {medium: Memory, sizeLimit: 1Mi}
{{- end }}

{{/* Takes (list NAME-OF-THE-CLUSTER HOLDER-OF-THE-TOKEN). */}}
{{- define "holdfast.sweepVolumes" -}}
- name: holdfast
  secret: {secretName: {{ first . }}-tls, items: [{key: ca.crt, path: ca.crt}]}
- name: token
  secret: {secretName: {{ join "-" . }}, items: [{key: {{ last . }}.token, path: sweep.token}], defaultMode: 288} # 0440
{{- end }}
