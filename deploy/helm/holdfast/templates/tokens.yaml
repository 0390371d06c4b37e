{{- /*
Each token has a secret of its own, from which an upgrade takes it again. The nodes' secret has only the hashes.
*/}}
{{- if eq .Values.tokens.source "chart" }}
{{- $holders := dict }}
{{- range $name, $rights := .Values.tokens.holders }}
{{- if $rights }}
{{- $_ := set $holders $name (dict "secret" (printf "%s-%s" $.Release.Name $name) "key" (print $name ".token") "rights" $rights) }}
{{- end }}
{{- end }}
{{- range $name, $app := .Values.workers }}
{{- if hasKey $holders $name }}
{{- fail (printf "workers.%s and tokens.holders.%s would share a token's name; rename one" $name $name) }}
{{- end }}
{{- $rights := dict "role" "worker" "services" $app.services }}
{{- $_ := set $holders $name (dict "secret" (print $name "-token") "key" "worker.token" "rights" $rights) }}
{{- end }}

{{- $lines := list }}
{{- range $name, $holder := $holders }}
{{- $token := dig "data" .key "" (lookup "v1" "Secret" $.Release.Namespace .secret) | b64dec | trim }}
{{- $token = $token | default (printf "hf_%s_%s" $name (randAlphaNum 43)) }}
{{- $lines = concat $lines (list (printf "[%s]" $name) (printf "sha256 = %q" (sha256sum $token))) }}
{{- range $field, $value := .rights }}
{{- $lines = append $lines (printf "%s = %s" $field (toJson $value)) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .secret }}
data: {{ dict .key (b64enc $token) | toJson }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-tokens
data: {tokens.toml: {{ join "\n" $lines | printf "%s\n" | b64enc | quote }}}
{{- end }}
