{{- /* The rules that discovery needs, by namespace, as JSON. */}}
{{- define "covey.watched" -}}
{{- $all := dict -}}
{{- $verbs := list "list" "watch" -}}
{{- range include "covey.workers" . | fromJsonArray -}}
{{- if has .discover (list "endpoints" "pool") -}}
{{- $names := (urlParse .url).hostname | splitList "." -}}
{{- $namespace := rest $names | first | default $.Release.Namespace -}}
{{- $rules := list (dict "apiGroups" (list "discovery.k8s.io") "resources" (list "endpointslices") "verbs" $verbs) -}}
{{- if eq .discover "pool" -}}
{{- $rules = list
  (dict "apiGroups" (list "") "resources" (list "pods") "verbs" $verbs)
  (dict "apiGroups" (list "inference.networking.k8s.io") "resources" (list "inferencepools") "resourceNames" (list (first $names)) "verbs" $verbs) -}}
{{- end -}}
{{- $_ := set $all $namespace (concat (get $all $namespace | default list) $rules | uniq) -}}
{{- end -}}
{{- end -}}
{{- toJson $all -}}
{{- end -}}

{{- if not .Values.serviceAccount.existing }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "covey.metadata" . | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- if .Values.rbac.create }}
{{- /* Include the namespace, because releases with the same name in different namespaces may watch the same workers. */}}
{{- $role := printf "%s.%s" (include "covey.name" .) .Release.Namespace }}
{{- range $namespace, $rules := include "covey.watched" . | fromJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $role }}
  namespace: {{ quote $namespace }}
  labels:
    {{- include "covey.labels" $ | nindent 4 }}
rules:
  {{- toYaml $rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $role }}
  namespace: {{ quote $namespace }}
  labels:
    {{- include "covey.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "covey.serviceAccount" $ }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- end }}
