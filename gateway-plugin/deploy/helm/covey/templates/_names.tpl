{{/* The base name of all objects. The length limit leaves room for the suffixes that a StatefulSet adds to labels. */}}
{{- define "covey.name" -}}
{{- $name := ternary .Release.Name (printf "%s-covey" .Release.Name) (contains "covey" .Release.Name) | replace "." "-" -}}
{{- /* A Service name must start with a letter. */ -}}
{{- if regexMatch "^[0-9]" $name }}{{ $name = printf "covey-%s" $name }}{{ end -}}
{{- if gt (len $name) 52 -}}
{{- $name = printf "%s-%s" (trunc 43 $name) (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "covey.selector" -}}
app.kubernetes.io/name: covey
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end -}}

{{- define "covey.labels" -}}
{{ include "covey.selector" . }}
app.kubernetes.io/component: {{ .Values.mode }}
app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* Name, namespace and labels of an object. The labels are last, so that the caller can add more. */}}
{{- define "covey.metadata" -}}
name: {{ include "covey.name" . }}
namespace: {{ quote .Release.Namespace }}
labels:
  {{- include "covey.labels" . | nindent 2 }}
{{- end -}}

{{- define "covey.serviceAccount" -}}
{{ .Values.serviceAccount.existing | default (include "covey.name" .) | quote }}
{{- end -}}

{{/* The container port that clients or Envoy connect to. */}}
{{- define "covey.port" -}}
{{ ternary 9002 8080 (eq .Values.mode "picker") }}
{{- end -}}
