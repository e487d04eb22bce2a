{{- if .Values.networkPolicy.enabled }}
# Egress is unrestricted, because the chart cannot know the addresses of the API server, DNS or workers added later.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "covey.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "covey.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7080, protocol: UDP}, {port: 9080, protocol: TCP}]
      from:
        - podSelector:
            matchLabels:
              {{- include "covey.selector" . | nindent 14 }}
    - ports:
        - {port: {{ include "covey.port" . }}, protocol: TCP}
        {{- if eq .Values.mode "picker" }}
        # Health checks over gRPC.
        - {port: 9003, protocol: TCP}
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- with .Values.networkPolicy.mesh }}
    - ports: [{port: 7080, protocol: UDP}]
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- with .Values.networkPolicy.admin }}
    - ports: [{port: 9080, protocol: TCP}]
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
