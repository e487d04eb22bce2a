{{- $name := include "covey.name" . }}
{{- $isPersistent := .Values.persistence.enabled }}
apiVersion: apps/v1
kind: {{ ternary "StatefulSet" "Deployment" $isPersistent }}
metadata:
  {{- include "covey.metadata" . | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  # During a rollout, give the Service time to add each new pod before the next old pod stops.
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "covey.selector" . | nindent 6 }}
  {{- if $isPersistent }}
  serviceName: {{ $name }}-mesh
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote .Values.persistence.size }}}}
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
  {{- else }}
  strategy:
    # Stop an old pod only when its replacement is ready, and has therefore received the coverage.
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  {{- end }}
  template:
    metadata:
      labels:
        {{- toYaml (merge (include "covey.labels" . | fromYaml) .Values.podLabels) | nindent 8 }}
      annotations:
        checksum/config: {{ include "covey.config" . | sha256sum | quote }}
        # Kubelets update mounted Secrets with a delay. Replacing the pods at each rotation step ensures that all of
        # them have the new secrets when `helm upgrade --wait` returns.
        covey/rotation: {{ .Values.secret.rotation }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "covey.serviceAccount" . }}
      automountServiceAccountToken: {{ not (empty (include "covey.watched" . | fromJson)) }}
      # Service links would inject COVEY_* environment variables, the prefix that Covey uses for its settings.
      enableServiceLinks: false
      # The extra minute allows for saving the replica, which takes up to 30 s, and for leaving the mesh.
      terminationGracePeriodSeconds: {{ add .Values.shutdown.delaySeconds .Values.shutdown.timeoutSeconds 60 }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{- toYaml (dict $key .) | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- with .Values.spreadOver }}
      topologySpreadConstraints:
        {{- range . }}
        - topologyKey: {{ quote . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "covey.selector" $ | nindent 14 }}
          {{- if not $isPersistent }}
          matchLabelKeys: [pod-template-hash]
          {{- end }}
        {{- end }}
      {{- end }}
      containers:
        - name: covey
          {{- with .Values.image }}
          {{- /* Helm reads a number in a values file as a float, and would print 20261227 as 2.0261227e+07. */}}
          {{- $tag := ternary (int64 .tag) .tag (kindIs "float64" .tag) | default $.Chart.AppVersion }}
          image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ $tag }}{{ end }}"
          imagePullPolicy: {{ .pullPolicy }}
          {{- end }}
          args:
            - {{ .Values.mode }}
            - --config=/etc/covey/covey.toml
            - --mesh-name=$(POD_NAME)
            - --mesh-listen={{ ternary "[$(POD_IP)]" "$(POD_IP)" .Values.ipv6 }}:7080
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # Authenticates `covey` commands that run through `kubectl exec`.
            - {name: COVEY_ADMIN_TOKEN_FILE, value: /run/covey/admin.token}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: clients, containerPort: {{ include "covey.port" . }}}
            - {name: admin, containerPort: 9080}
            - {name: mesh, containerPort: 7080, protocol: UDP}
          startupProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 1
            timeoutSeconds: 3
            failureThreshold: 300
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 3
          livenessProbe:
            # A restart cuts all streams, so the probe fails only after a full minute without a response.
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Makes configuration errors visible in `kubectl describe pod`.
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/covey, readOnly: true}
            - {name: secrets, mountPath: /run/covey, readOnly: true}
            - {name: state, mountPath: /var/lib/covey}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: secrets
          projected:
            # 0440 in octal. Covey rejects secret files that are world-readable.
            defaultMode: 288
            sources:
              - secret: {name: {{ .Values.secret.existing | default $name | quote }}}
              {{- range .Values.apiKeys }}
              - secret: {name: {{ quote .secret }}, items: [{key: key, path: keys/{{ .name }}}]}
              {{- end }}
              {{- with .Values.workers.apiKeySecret }}
              - secret: {name: {{ quote . }}, items: [{key: key, path: worker.key}]}
              {{- end }}
              {{- with .Values.tlsSecret }}
              - secret: {name: {{ quote . }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
              {{- end }}
        {{- if not $isPersistent }}
        - name: state
          emptyDir: {}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
