apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "covey.metadata" . | nindent 2 }}
data:
  covey.toml: |
    {{- include "covey.config" . | trim | nindent 4 }}
