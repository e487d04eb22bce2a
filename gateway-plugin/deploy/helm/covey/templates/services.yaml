apiVersion: v1
kind: Service
metadata:
  {{- include "covey.metadata" . | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "covey.selector" . | nindent 4 }}
  ports:
    - port: {{ int (.Values.service.port | default (include "covey.port" .)) }}
      targetPort: clients
      {{- if eq .Values.mode "picker" }}
      name: grpc
      appProtocol: http2
      {{- else }}
      name: {{ ternary "http" "https" (empty .Values.tlsSecret) }}
      {{- end }}
---
# A headless Service through which the pods discover their mesh peers.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "covey.name" . }}-mesh
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "covey.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Pods become ready only after joining the mesh, so they must be able to find each other before that.
  publishNotReadyAddresses: true
  selector:
    {{- include "covey.selector" . | nindent 4 }}
  ports:
    - {name: mesh, port: 7080, protocol: UDP}
