"""Validates variants of the chart with a server-side dry run, and checks the error messages for invalid values."""

import json
import os
from pathlib import Path

from cluster import apply, attempt, expect, run, write

CHART = "gateway-plugin/deploy/helm/covey"
PEER = {"podSelector": {"matchLabels": {"app": "envoy"}}}
SERVICE = {"workers": {"service": "vllm"}}

VARIANTS = {
    "default": SERVICE,
    "picker": {
        "mode": "picker",
        "workers": {"pool": "llama", "port": 8000},
        "extraArgs": ["--endpoints-max=1"],
        "networkPolicy": {"clients": [PEER]},
    },
    "persistent": {
        **SERVICE,
        "persistence": {"enabled": True, "storageClass": "fast"},
        "secret": {"rotation": "accept"},
    },
    "a-release-with-the-longest-name-that-helm-allows.53-x": {**SERVICE, "persistence": {"enabled": True}},
    "zones": {
        **SERVICE,
        "zone": "eu",
        "extraSeeds": ["covey.us.example.com:7080"],
        "config": {"workers": [{"url": "http://vllm.us.example.com:8000", "discover": "dns", "zone": "us"}]},
        "networkPolicy": {"mesh": [{"ipBlock": {"cidr": "10.2.0.0/16"}}]},
    },
    "least": {
        "config": {"workers": [{"url": "http://10.0.0.1:8000"}]},
        "replicas": 1,
        "spreadOver": [],
        "secret": {"existing": "mesh"},
        "disruptionBudget": {"enabled": False},
        "networkPolicy": {"enabled": False},
        "rbac": {"create": False},
        "serviceAccount": {"existing": "default"},
        "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    },
    "most": {
        "workers": {"service": "vllm", "namespace": "kube-public", "apiKeySecret": "worker"},
        "ipv6": True,
        "admissionControl": True,
        "config": {
            "workers": [{"url": "http://prefill:8000", "discover": "endpoints", "role": "prefill"}],
            "tenant_header": "x-covey-tenant",
            "admission_control": {"my-model": False},
        },
        "image": {"repository": "registry.example.com/covey", "digest": "sha256:" + "0" * 64},
        "imagePullSecrets": [{"name": "registry"}],
        "apiKeys": [
            {"name": "a", "secret": "a", "isolate": True, "allow_commands": True, "trusted_proxy": True},
            {"name": "b", "secret": "b", "tokens_per_minute": 2000000, "weight": 0.5},
        ],
        "tlsSecret": "tls",
        "service": {"type": "LoadBalancer", "port": 443, "annotations": {"a": "b"}},
        "serviceAccount": {"annotations": {"a": "b"}},
        "disruptionBudget": {"maxUnavailable": "25%"},
        "networkPolicy": {"clients": [PEER], "admin": []},
        "monitoring": {"podMonitor": True, "rules": True, "grafana": True, "labels": {"release": "prometheus"}},
        "nodeSelector": {"a": "b"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "system-cluster-critical",
        "affinity": {
            "podAntiAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": [
                    {"topologyKey": "rack", "labelSelector": {"matchLabels": {"a": "b"}}}
                ]
            }
        },
        "podLabels": {"a": "b"},
        "podAnnotations": {"a": "b"},
        "extraEnv": [{"name": "A", "value": "b"}],
        "extraVolumes": [{"name": "models", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "models", "mountPath": "/models"}],
    },
}

# Invalid values, each with a text that its error message must contain.
MISTAKES = {
    "replicas=3": "--set workers.service=NAME",
    "workers.service=vllm,admissionControl=off": "/admissionControl",
    "workers.service=vllm,config.admission_control.*=false": "use the value admissionControl",
    "workers.service=vllm,config.zone=eu": "use the value zone",
    "workers.servce=vllm": "servce",
    "workers.service=vllm.default": "/workers/service",
    "workers.service=vllm,workers.pool=llama": "remove one of them",
    "workers.service=vllm,config.limits.drain_timeout=2h": "shutdown.timeoutSeconds",
    "workers.service=vllm,secret.existing=mesh,secret.rotation=accept": "your own Secret",
    "workers.pool=llama,mode=picker,apiKeys[0].name=a,apiKeys[0].secret=a": "pickers check no keys",
}

# These custom resources belong to other projects. The check defines stub CRDs that accept any field.
KINDS = {
    "InferencePool": "inference.networking.k8s.io",
    "HTTPRoute": "gateway.networking.k8s.io",
    "PodMonitor": "monitoring.coreos.com",
    "PrometheusRule": "monitoring.coreos.com",
}
STRICT = "kubectl create --dry-run=server --validate=strict --warnings-as-errors -o json -f -"


def define_kinds():
    for kind, group in KINDS.items():
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        apply(
            {
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
                "spec": {
                    "group": group,
                    "scope": "Namespaced",
                    "names": {"kind": kind, "plural": plural},
                    "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
                },
            }
        )
    run("kubectl wait crd --all --for condition=Established")


def pod_of(objects):
    """Returns the pod that a controller would create."""
    template = next(each for each in objects if each["kind"] in ["Deployment", "StatefulSet"])["spec"]["template"]
    spec = template["spec"] | {"serviceAccountName": "default"}
    if not any(volume["name"] == "state" for volume in spec["volumes"]):
        spec["volumes"].append({"name": "state", "persistentVolumeClaim": {"claimName": "state"}})
    return {"apiVersion": "v1", "kind": "Pod", "metadata": template["metadata"] | {"name": "pod"}, "spec": spec}


def check():
    chart = Path(CHART, "Chart.yaml").read_text()
    version = os.environ["VERSION"]
    expect(f'\nversion: {version}\nappVersion: "{version}"\n' in chart, f"Chart.yaml has the version {version}")
    define_kinds()
    for name, values in VARIANTS.items():
        file = write("values.json", values)
        run(f"helm lint --strict {CHART} --values {file}")
        objects = json.loads(run(f"helm template {name} {CHART} --values {file} | {STRICT} | jq --slurp"))
        pod = pod_of(objects)
        run(STRICT, json.dumps(pod))
        print(
            f"ok  strict validation and Pod Security accept the {len(objects)} objects "
            f"and the pod of the variant `{name}`"
        )

    del pod["spec"]["containers"][0]["securityContext"]
    refusal = attempt(STRICT, json.dumps(pod)).stderr
    expect(
        'violates PodSecurity "restricted' in refusal and "Forbidden" in refusal,
        "the pod is refused without its security settings",
        refusal,
    )

    for values, words in MISTAKES.items():
        result = attempt(f"helm install wrong {CHART} --set '{values}'")
        expect(result.returncode and words in result.stderr, f"--set {values} is refused", result.stderr)
