{{- $step := .Values.secret.rotation }}
{{- if .Values.secret.existing }}
{{- if ne $step "none" }}
{{- fail "secret.rotation changes only a Secret that the chart has generated: remove it, and change the entries of your own Secret" }}
{{- end }}
{{- else }}
{{- /* Each rotation step is idempotent, because it starts from the Secret that is currently in the cluster. */}}
{{- $old := (lookup "v1" "Secret" .Release.Namespace (include "covey.name" .)).data | default dict }}
{{- $data := dict }}
{{- range list "mesh.secret" "hash.key" "admin.token" "mesh.next.secret" }}
{{- $_ := set $data . (get $old . | default (randBytes 32 | sha256sum | b64enc)) }}
{{- end }}
{{- if eq $step "present" }}
{{- if hasKey $old "mesh.next.secret" }}
{{- $_ := set $data "mesh.previous.secret" (get $old "mesh.secret") }}
{{- $_ := set $data "mesh.secret" (get $old "mesh.next.secret") }}
{{- else if hasKey $old "mesh.previous.secret" }}
{{- $_ := set $data "mesh.previous.secret" (get $old "mesh.previous.secret") }}
{{- else }}
{{- fail "secret.rotation=present: the pods do not accept a next secret yet. Upgrade with secret.rotation=accept first" }}
{{- end }}
{{- end }}
{{- if ne $step "accept" }}
{{- $_ := unset $data "mesh.next.secret" }}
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
  {{- toYaml $data | nindent 2 }}
{{- end }}
