# An InferencePool of the Gateway API Inference Extension with three of Covey's pickers. Create the secret first:
#   head -c 32 /dev/urandom | base64 > mesh.secret && kubectl create secret generic covey --from-file=mesh.secret
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata: { name: llama }
spec:
  selector: { matchLabels: { app: vllm } }                   # labels of the workers' pods
  targetPorts: [{ number: 8000 }]
  endpointPickerRef: { name: covey, port: { number: 9002 }, failureMode: FailOpen }
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: llama }
spec:
  parentRefs: [{ name: inference-gateway }]                  # your Gateway
  rules:
  - backendRefs: [{ group: inference.networking.k8s.io, kind: InferencePool, name: llama }]
    timeouts: { request: 0s }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: covey }
spec:
  replicas: 3
  selector: { matchLabels: { app: covey } }
  template:
    metadata: { labels: { app: covey } }
    spec:
      serviceAccountName: covey
      terminationGracePeriodSeconds: 3610                    # requests in flight have an hour to end
      securityContext: { runAsUser: 65532, runAsNonRoot: true, fsGroup: 65532 }
      containers:
      - name: picker
        image: registry.example.com/covey:latest             # your build, with --features kubernetes
        command: [covey, picker]
        args:
        - --pool-name=llama
        - --mesh-name=$(POD)
        - --mesh-listen=$(IP):7080
        - --mesh-seeds=covey-mesh:7080
        - --mesh-secret-file=/etc/covey/mesh.secret
        env:
        - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
        - { name: IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
        ports: [{ containerPort: 9002 }, { containerPort: 9090 }, { containerPort: 7080, protocol: UDP }]
        readinessProbe: { grpc: { port: 9003, service: readiness } }
        livenessProbe: { grpc: { port: 9003, service: liveness }, initialDelaySeconds: 5 }
        volumeMounts: [{ name: secret, mountPath: /etc/covey }]
      volumes: [{ name: secret, secret: { secretName: covey, defaultMode: 0440 } }]
---
apiVersion: v1
kind: Service
metadata: { name: covey }
spec:
  selector: { app: covey }
  ports: [{ port: 9002, appProtocol: http2 }]
---
apiVersion: v1
kind: Service
metadata: { name: covey-mesh }
spec:
  clusterIP: None
  publishNotReadyAddresses: true                             # pickers find each other before they are ready
  selector: { app: covey }
  ports: [{ port: 7080, protocol: UDP }]
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: covey }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: covey }
rules:
- { apiGroups: [""], resources: [pods], verbs: [get, list, watch] }
- { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch] }
- { apiGroups: [inference.networking.k8s.io], resources: [inferencepools], verbs: [get, list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: covey }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: covey }
subjects: [{ kind: ServiceAccount, name: covey }]
