# Default values for the Covey chart. You must set `workers.service` or `workers.pool`.
# The guide is gateway-plugin/docs/kubernetes.md.

# `gateway` proxies client requests. `picker` runs an endpoint picker, which tells Envoy which worker to use.
mode: gateway
# Number of pods, at most 256.
replicas: 3

workers:
  # Name of the workers' Service. Set either `service` or `pool`.
  service: ""
  # Name of the workers' InferencePool.
  pool: ""
  # Namespace of the Service or InferencePool. Defaults to the release namespace.
  namespace: ""
  # Port on the worker pods. For a Service, defaults to the port named `http`, or else the first port. For an
  # InferencePool, defaults to all its target ports.
  port: null
  # If the workers require an API key, the name of a Secret that stores it under `key`.
  apiKeySecret: ""

# If true, new conversations wait in Covey while the KV caches are full. An autoscaler must then read
# covey_fleet_model_waiting_requests instead of vllm:num_requests_waiting. See docs/overload.md and docs/autoscaling.md.
admissionControl: false

# The zone of this release's pods, and of the workers in `workers`. List other zones' workers in `config.workers`.
# See docs/zones.md.
zone: ""
# Gateways outside this release through which the pods also join the mesh, as HOST or HOST:PORT.
extraSeeds: []

image:
  # The default is the image that `make image` builds.
  repository: localhost/covey
  # Defaults to the chart's appVersion.
  tag: ""
  # An image digest (sha256:...), which takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Additional Covey settings, structured as in docs/covey.toml. Changing them triggers a rolling restart.
config: {}
#   slo: {ttft: 2s, tpot: 50ms}                        # the SLO that the dashboard and alerts use
#   limits: {queue_timeout: 50s}                       # maximum time in the queue (default: 9m)
#   admission_control: {my-model: true}                # per-model overrides of admissionControl

# Additional command-line flags, such as --endpoints-max=1 for a picker behind agentgateway.
extraArgs: []

secret:
  # Name of an existing Secret. By default, the chart generates a Secret and preserves it across upgrades. Provide your
  # own if your tool renders the chart without cluster access, as Argo CD does. It must contain mesh.secret (see
  # docs/mesh-mode.md) and admin.token.
  existing: ""
  # To rotate the generated mesh.secret, upgrade three times: with `accept`, then `present`, then `none`.
  rotation: none

# Client API keys. If the list is empty, clients are not authenticated. `secret` names a Secret that stores the API key
# under `key`. The other fields are the same as in [[keys]] in docs/covey.toml. Limits and weights apply across all pods.
# To remove the last key from a running release, also set config.allow_unauthenticated, or the new pods serve nobody.
# Example: [{name: team-a, secret: team-a, tokens_per_minute: 2000000, weight: 2}]
apiKeys: []

# Name of a kubernetes.io/tls Secret. Without one, gateways serve plain HTTP and pickers use a self-signed certificate.
tlsSecret: ""

service:
  type: ClusterIP
  # Defaults to 8080 for gateways and 9002 for pickers.
  port: null
  annotations: {}

# Set to true if the pods' primary IP addresses are IPv6.
ipv6: false

shutdown:
  # How long a terminating pod keeps accepting connections, while Kubernetes removes it from the Service.
  delaySeconds: 10
  # How long the pod then waits for its running and queued requests to finish.
  timeoutSeconds: 3600

# Storage for each pod's replica of the mesh state. The default is an emptyDir, which survives only container restarts.
persistence:
  # If true, the chart creates a StatefulSet with one persistent volume per pod.
  enabled: false
  # Enough for 2,000 workers. See docs/gateway-resources.md.
  size: 2Gi
  # Defaults to the cluster's default StorageClass.
  storageClass: ""

# There is no CPU limit, because throttling would delay streamed tokens.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 2Gi}

disruptionBudget:
  enabled: true
  maxUnavailable: 1

# Topology keys across which the pods are spread, on a best-effort basis.
spreadOver: [kubernetes.io/hostname, topology.kubernetes.io/zone]
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

# Restricts incoming traffic. The release's pods can always reach each other's mesh and admin ports.
networkPolicy:
  enabled: true
  # Who may send requests, in the format of a NetworkPolicy's `from` field. An empty list allows everyone.
  clients: []
  # Who else may reach the mesh port, such as the gateways of other zones. An empty list allows no one.
  mesh: []
  # Who else may reach the admin port. An empty list allows no one.
  admin:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}

rbac:
  # Creates the Roles for worker discovery, which grant only `list` and `watch`.
  create: true
serviceAccount:
  # Name of an existing ServiceAccount. By default, the chart creates one.
  existing: ""
  annotations: {}

monitoring:
  # Creates a PodMonitor. Requires the Prometheus Operator.
  podMonitor: false
  # Creates a PrometheusRule. The rules cover all meshes, so enable them in only one release.
  rules: false
  # Creates a ConfigMap with the Grafana dashboard, labeled `grafana_dashboard`.
  grafana: false
  # The scrape interval.
  interval: 10s
  # Labels that your Prometheus uses to select these objects, such as {release: kube-prometheus-stack}.
  labels: {}

podLabels: {}
podAnnotations: {}
# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

extraEnv: []
# Additional volumes, for example to mount a tokenizer.
extraVolumes: []
extraVolumeMounts: []
