{{- $step := .Values.secret.rotation }}
{{- if .Values.secret.existing }}
{{- if ne $step "none" }}
{{- fail "secret.rotation changes only a Secret that the chart has generated: remove it, and update your own Secret with `covey rotate-secret`" }}
{{- end }}
{{- else }}
{{- /* Each rotation step is idempotent, because it starts from the Secret that is currently in the cluster. */}}
{{- $old := (lookup "v1" "Secret" .Release.Namespace (include "covey.name" .)).data | default dict }}
{{- $oldFile := get $old "mesh.secret" | b64dec }}
{{- $entries := dict }}
{{- range $name := list "secret" "next_secret" "previous_secret" "hash_key" }}
{{- with regexFind (printf "(?m)^%s = \"[^\"]+" $name) $oldFile }}
{{- $_ := set $entries $name (splitList "\"" . | last) }}
{{- end }}
{{- end }}
{{- if not $oldFile }}
{{- $entries = dict "secret" (randBytes 32 | sha256sum) "hash_key" (randBytes 32 | sha256sum) }}
{{- else if not (and $entries.secret $entries.hash_key) }}
{{- fail "mesh.secret in the generated Secret has lost `secret` or `hash_key`: restore it, or manage the Secret yourself with secret.existing" }}
{{- end }}
{{- if eq $step "accept" }}
{{- $_ := set $entries "next_secret" ($entries.next_secret | default (randBytes 32 | sha256sum)) }}
{{- $_ := unset $entries "previous_secret" }}
{{- else if eq $step "none" }}
{{- $entries = pick $entries "secret" "hash_key" }}
{{- else if $entries.next_secret }}
{{- $entries = dict "secret" $entries.next_secret "previous_secret" $entries.secret "hash_key" $entries.hash_key }}
{{- else if not $entries.previous_secret }}
{{- fail "secret.rotation=present: the pods do not accept a next secret yet. Upgrade with secret.rotation=accept first" }}
{{- end }}
{{- $file := "" }}
{{- range $name, $value := $entries }}
{{- $file = printf "%s%s = %q\n" $file $name $value }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "covey.metadata" . | nindent 2 }}
  {{- if .Values.persistence.enabled }}
  annotations:
    # The volumes outlive the release, and their content is useless without the hash key.
    helm.sh/resource-policy: keep
  {{- end }}
type: Opaque
data:
  mesh.secret: {{ b64enc $file | quote }}
  admin.token: {{ get $old "admin.token" | default (randBytes 32 | sha256sum | b64enc) | quote }}
{{- end }}
