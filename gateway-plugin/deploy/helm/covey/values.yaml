# All values of the chart, with their defaults. You must set `admissionControl`, and `workers.service` or `workers.pool`.
# The guide is gateway-plugin/docs/kubernetes.md.

mode: gateway            # gateway: clients send requests to it; picker: Envoy asks it for a worker
replicas: 3              # at most 256

workers:
  service: ""            # name of the workers' Service
  pool: ""               # or the name of their InferencePool
  namespace: ""          # of that object; default: the namespace of the release
  port: null             # of the pods; default: the port named `http` or else the first, or all target ports of a pool
  apiKeySecret: ""       # Secret whose entry `key` is the API key that the workers require

# Required. true: new conversations wait in Covey while the KV caches are full. false: requests wait only at the workers' concurrency limits.
# Either way, an autoscaler must read covey_fleet_model_waiting_requests instead of vllm:num_requests_waiting; see docs/autoscaling.md.
admissionControl: null

image:
  repository: localhost/covey   # the name that `make image` uses
  tag: ""                # default: the version of the chart
  digest: ""             # sha256:…; replaces the tag
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Further settings, with the names and the structure of docs/covey.toml. A change restarts the pods one at a time.
config: {}
#   slo: {ttft: 2s, tpot: 50ms}                        # the SLO of the dashboard and the alerts
#   limits: {queue_timeout: 50s}                       # longest wait in an overload; default: 10m
#   admission_control: {my-model: false}               # exceptions to admissionControl, by model
extraArgs: []            # further flags, for example --endpoints-max=1 for a picker behind agentgateway

secret:
  # Your own Secret, for tools that render the chart without a cluster, such as Argo CD. Its entries are mesh.secret, hash.key and
  # admin.token, and during a rotation mesh.next.secret or mesh.previous.secret. Default: the chart generates one, and keeps its values.
  existing: ""
  rotation: none         # step of a rotation of the generated mesh.secret: accept, then present, then none

# API keys of clients. `secret` names a Secret with the entry `key`; the other fields are those of [[keys]] in docs/covey.toml.
# Without keys, every client has access. Limits and weights hold for all pods together.
# Example: [{name: team-a, secret: team-a, tokens_per_minute: 2000000, weight: 2}]
apiKeys: []
tlsSecret: ""            # Secret of the type kubernetes.io/tls; default: plain HTTP, or a self-signed certificate for a picker

service:
  type: ClusterIP
  port: null             # default: 8080, or 9002 for pickers
  annotations: {}
ipv6: false              # true if the first address of a pod is an IPv6 address

shutdown:
  delaySeconds: 10       # a stopping pod accepts connections for this time, while the Service forgets it
  timeoutSeconds: 3600   # then its requests in flight have this time to end, including those that still wait

# The saved replica. Without persistence, it is in an emptyDir, and survives only a restart of the container.
persistence:
  enabled: false         # true: a StatefulSet with one volume for each pod
  size: 2Gi              # enough for 2,000 workers; see docs/sizing.md
  storageClass: ""       # default: that of the cluster

resources:               # no CPU limit, because throttling delays streams
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 2Gi}

disruptionBudget:
  enabled: true
  maxUnavailable: 1

# Pods prefer different values of these labels of nodes.
spreadOver: [kubernetes.io/hostname, topology.kubernetes.io/zone]
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

# Restricts incoming traffic. The pods of the release can always reach the mesh and admin ports of each other.
networkPolicy:
  enabled: true
  clients: []            # peers that can send requests, as in `from` of a NetworkPolicy; empty: all
  admin:                 # peers that can reach the admin port; empty: none
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}

rbac:
  create: true           # Roles that can only list and watch the objects that name the workers
serviceAccount:
  existing: ""           # default: the chart creates one
  annotations: {}

monitoring:
  podMonitor: false      # needs the Prometheus Operator
  rules: false           # a PrometheusRule. It covers all meshes, so enable it in one release only
  grafana: false         # a ConfigMap with the label `grafana_dashboard`
  interval: 10s          # between two scrapes
  labels: {}             # by which your Prometheus selects these objects, for example {release: kube-prometheus-stack}

podLabels: {}
podAnnotations: {}
# On OpenShift, set the three IDs to null.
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
extraVolumes: []         # for example, with a tokenizer
extraVolumeMounts: []
