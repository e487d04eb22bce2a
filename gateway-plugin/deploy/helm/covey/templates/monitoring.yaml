{{- $labels := merge (include "covey.labels" . | fromYaml) .Values.monitoring.labels }}
{{- $metadata := dict "name" (include "covey.name" .) "namespace" .Release.Namespace "labels" $labels }}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "covey.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      interval: {{ .Values.monitoring.interval }}
      relabelings:
        # The rules and the Grafana dashboard expect one job per mesh, with a name that starts with `covey`.
        - {action: replace, targetLabel: job, replacement: covey/{{ .Release.Namespace }}/{{ .Release.Name }}}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- .Files.Get "files/covey.rules.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.grafana }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- toYaml (merge (dict "name" (printf "%s-grafana" $metadata.name) "labels" (dict "grafana_dashboard" "1")) $metadata) | nindent 2 }}
data:
  covey.json: {{ .Files.Get "files/covey.grafana.json" | fromJson | toJson | quote }}
{{- end }}
