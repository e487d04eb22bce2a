"""Runs docs/kubernetes.md in a real cluster, and checks the results between its blocks. run.sh starts this script."""

import base64
import json
import os
import re
import secrets
import signal
import sys
import time
from pathlib import Path

import variants
from clients import Load, complete, pick, prompt
from cluster import WORK, apply, attempt, cluster, expect, program_image, run, until
from rig.docs import code_blocks
from rig.expectations import CheckFailure
from variants import CHART

PAGE = "kubernetes.md"
WORKERS = 4
PROMPTS = 20
SERVICE = "covey.default"


class Guide:
    """Runs the guide's shell blocks in order. Each YAML block is saved to the file that its first line names."""

    def __init__(self):
        self.folder = WORK / "guide"
        self.folder.mkdir()
        (self.folder / "gateway-plugin").symlink_to(Path("gateway-plugin").resolve())
        (self.folder / "variables").touch()

        self.commands = code_blocks(PAGE, "sh")
        for text in code_blocks(PAGE, "yaml"):
            file_name = text.split()[1]
            (self.folder / file_name).write_text(text)

    def run(self, words):
        """Runs the next block, which must contain the words."""
        block = self.commands.pop(0)
        expect(words in block, f"the next block of {PAGE} contains `{words}`", block, quiet=True)
        return run(f'set -eu; cd {self.folder}; source variables\n{block}\necho "worker=${{worker:-}}" > variables')


def get(what):
    return json.loads(run(f"kubectl get {what} -o json"))


def pods(release="covey", namespace="default"):
    """Waits until the release has exactly three pods, all ready. Returns their IP addresses by pod name."""
    listed = []

    def is_ready(pod):
        return "deletionTimestamp" not in pod["metadata"] and all(
            c["ready"] for c in pod["status"].get("containerStatuses", [{"ready": False}])
        )

    def are_ready():
        listed[:] = get(f"pods -n {namespace} -l app.kubernetes.io/instance={release}")["items"]
        return len(listed) == 3 and all(map(is_ready, listed))

    until(f"three pods of {release} are ready", are_ready)
    restarts = sum(pod["status"]["containerStatuses"][0]["restartCount"] for pod in listed)
    expect(restarts == 0, "no container has restarted", restarts, quiet=True)
    return {pod["metadata"]["name"]: pod["status"]["podIP"] for pod in listed}


def converged(release="covey", namespace="default"):
    """Waits until every pod reports a converged mesh, checks that each lists all workers, and returns the pods."""
    found = pods(release, namespace)
    for name in found:

        def agrees(name=name):
            status = attempt(f"kubectl -n {namespace} exec {name} -- covey status")
            (WORK / "status.txt").write_text(status.stdout + status.stderr)
            return status.returncode == 0 and re.search(r"converged\s+3 gateways agree", status.stdout)

        until(f"{name} reports that three gateways agree (see status.txt)", agrees)
        expect(len(workers(name, namespace)) == WORKERS, f"{name} lists all workers", quiet=True)
    print(f"ok  three pods of {namespace}/{release} are ready, list {WORKERS} workers and have converged")
    return found


def workers(pod, namespace="default"):
    return json.loads(run(f"kubectl -n {namespace} exec {pod} -- covey workers list --json"))


def drained(pod, namespace="default"):
    return [worker["id"] for worker in workers(pod, namespace) if worker["drained"]]


def secret():
    return {name: base64.b64decode(value).decode() for name, value in get("secret covey")["data"].items()}


def cached(address):
    """Sends new prompts, so that each is cached on one worker, and returns them."""
    prompts = [prompt() for _ in range(PROMPTS)]
    served = {complete(address, text).worker for text in prompts}
    # If one worker had all the prompts, even a gateway that had lost its coverage could hit the cache.
    expect(len(served) > 1, "new prompts go to several workers", served, quiet=True)
    return prompts


def expect_hits(address, prompts, when):
    hits = sum(complete(address, text).cached_tokens > 0 for text in prompts)
    expect(hits == len(prompts), f"{hits} of {len(prompts)} follow-ups hit the cache {when}")


def start_workers():
    labels = {"app": "vllm"}
    container = {
        "name": "worker",
        "image": "localhost/worker:test",
        "args": ["--model=my-model", "--listen=0.0.0.0:8000", "--id=$(NAME)", "--cache-tokens=4000000"],
        "env": [{"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "securityContext": {
            "runAsNonRoot": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    apply(
        {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "vllm"},
            "spec": {
                "replicas": WORKERS,
                "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
            },
        },
        # The Service port differs from the pod port, which the gateways must discover by themselves.
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "vllm"},
            "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8000}]},
        },
    )
    run("kubectl rollout status deployment/vllm --timeout 5m")


def check_install(guide):
    guide.run("helm install covey")
    first, second, _ = converged().values()
    expect("my-model" in guide.run("/v1/models"), "the Service lists the model")

    prompts = cached(first)
    converged()
    expect_hits(second, prompts, "at another pod")

    for verb in ["get secrets", "list pods", "create endpointslices", "list endpointslices -n kube-system"]:
        answer = attempt(f"kubectl auth can-i {verb} --as system:serviceaccount:default:covey").stdout.strip()
        expect(answer == "no", f"the service account cannot {verb}", answer)


def check_commands(guide):
    found = pods()
    guide.run("covey status")
    guide.run("workers drain")
    until("all pods know the drain", lambda: all(len(drained(pod)) == 1 for pod in found))
    guide.run("workers add")
    until("no worker is drained", lambda: not any(drained(pod) for pod in found))

    name, address = next(iter(found.items()))
    body = json.dumps({"worker": workers(name)[0]["id"]})

    status = run(f"curl -s -o /dev/null -w '%{{http_code}}' --json '{body}' http://{address}:9080/workers/drain")
    expect(status == "401", "a drain works in a pod without flags, and gets 401 from outside", status)


def check_upgrade(guide):
    before = secret()
    old = pods()
    prompts = cached(SERVICE)

    with Load(SERVICE) as load:
        guide.run("--values values.yaml")
        new = converged()
    expect(not old.keys() & new.keys(), "the upgrade has replaced all pods")

    load.report("the upgrade")
    expect(secret() == before, "the upgrade has kept the secret, the hash key and the token")
    expect_hits(SERVICE, prompts, "after the upgrade")

    status = run(f"curl -s -o /dev/null -w '%{{http_code}}' http://{SERVICE}:8080/v1/models")
    expect(status == "401", "a client without the API key gets 401", status)


def check_invalid_setting():
    before = pods()
    run(f"helm upgrade covey {CHART} --reuse-values --set config.limits.reqests=1")
    until(
        "the new pod's status has the message",
        lambda: "reqests" in run("kubectl describe pods -l app.kubernetes.io/instance=covey"),
    )
    run("helm rollback covey --wait")
    expect(pods() == before, "an invalid setting stops only the new pod, with a message")


def check_rotation(guide):
    early = attempt(f"helm upgrade covey {CHART} --reuse-values --set secret.rotation=present")
    expect("secret.rotation=accept first" in early.stderr, "a rotation cannot skip its first step", early.stderr)
    before = secret()
    prompts = cached(SERVICE)

    with Load(SERVICE) as load:
        guide.run("secret.rotation")
        converged()

    load.report("the rotation")

    after = secret()
    changed = [name for name in before | after if before.get(name) != after.get(name)]
    expect(changed == ["mesh.secret"], "the rotation has changed only mesh.secret", changed)
    expect_hits(SERVICE, prompts, "after the rotation")


def check_pickers(guide):
    guide.run("mode=picker")
    guide.run("pool.yaml")
    first, second, _ = converged("covey-picker").values()
    addresses = {f"{pod['status']['podIP']}:8000" for pod in get("pods -l app=vllm")["items"]}
    expect(pick("covey-picker.default", prompt()) in addresses, "the pickers' Service names a pod of the pool")

    picked = {text: pick(first, text) for text in (prompt() for _ in range(PROMPTS))}
    converged("covey-picker")
    same = sum(pick(second, text) == worker for text, worker in picked.items())
    expect(
        same == PROMPTS and len(set(picked.values())) > 1,
        f"another picker names the same worker for {same} of {PROMPTS} follow-ups",
    )

    # Free the pickers' resources, because the node has room for only two releases.
    run("kubectl scale deployment/covey-picker --replicas 0")


def check_persistence(guide):
    for number in range(3):
        Path(f"/var/lib/volume-{number}").mkdir()
        apply(
            {
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": f"volume-{number}"},
                "spec": {
                    "capacity": {"storage": "2Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "local": {"path": f"/var/lib/volume-{number}"},
                    "nodeAffinity": {
                        "required": {
                            "nodeSelectorTerms": [
                                {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
                            ]
                        }
                    },
                },
            }
        )

    guide.run("create namespace")
    guide.run("helm template")
    converged(namespace="gateways")

    worker = workers("covey-0", "gateways")[0]["id"]
    run(f"kubectl -n gateways exec covey-0 -- covey workers drain {worker}")
    until("all pods know the drain", lambda: all(drained(f"covey-{number}", "gateways") for number in range(3)))
    prompts = cached("covey.gateways")

    # Scale to zero instead of deleting the pods. Otherwise, a new pod could copy its state from a terminating one.
    run("kubectl -n gateways scale statefulset/covey --replicas 0")
    until("all pods have stopped", lambda: not get("pods -n gateways")["items"])
    run("kubectl -n gateways scale statefulset/covey --replicas 3")
    address = converged(namespace="gateways")["covey-1"]
    expect(drained("covey-1", "gateways") == [worker], "the worker is still drained after all pods were deleted")
    expect_hits(address, prompts, "after all pods were deleted")


def check_own_secret():
    """Rotates the user's Secret as the guide describes, and then replaces the pods of the StatefulSet."""
    before = pods(namespace="gateways")
    prompts = cached("covey.gateways")
    file = WORK / "guide/mesh.secret"
    volumes = [
        Path("/var/lib/kubelet/pods", pod["metadata"]["uid"], "volumes/kubernetes.io~projected/secrets")
        for pod in get("pods -n gateways")["items"]
    ]

    with Load("covey.gateways") as load:
        for step in ("accept", "present", "revoke"):
            run(f"{Path(os.environ['SIM']).with_name('covey')} rotate-secret {step} {file}")
            patch = {"data": {"mesh.secret": base64.b64encode(file.read_bytes()).decode()}}
            run(f"kubectl -n gateways patch secret mesh --patch '{json.dumps(patch)}'")
            # Annotating a pod makes the kubelet refresh its Secret volumes sooner.
            run(f"kubectl -n gateways annotate pods --all --overwrite step={step}")
            until(
                "the files have changed",
                lambda: all((volume / "mesh.secret").read_bytes() == file.read_bytes() for volume in volumes),
            )
            expect(converged(namespace="gateways") == before, "the pods have not been replaced", quiet=True)

        # A new pod has only the new secret, so it joins only if the others have reloaded it.
        run("kubectl -n gateways delete pod covey-0")
        converged(namespace="gateways")
        run("kubectl -n gateways rollout restart statefulset/covey")
        run("kubectl -n gateways rollout status statefulset/covey")
        converged(namespace="gateways")

    load.report("a rotation of the user's Secret and a restart of the StatefulSet")
    expect_hits("covey.gateways", prompts, "afterwards")
    run("kubectl -n gateways delete statefulset/covey --wait=false")


def check_secret_files():
    """Tests tlsSecret and workers.apiKeySecret, for which the guide has no runnable example."""
    key = WORK / "tls.key"
    certificate = WORK / "tls.crt"
    run(f"""set -e
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=tls-covey.default -keyout {key} -out {certificate}
        kubectl create secret tls certificate --key {key} --cert {certificate}
        kubectl create secret generic worker --from-literal key={secrets.token_hex(16)}
        helm install tls {CHART} --wait --set replicas=1,workers.service=vllm \\
            --set tlsSecret=certificate,workers.apiKeySecret=worker,service.port=443""")
    until(
        "it serves TLS",
        lambda: "my-model" in attempt(f"curl --cacert {certificate} https://tls-covey.default/v1/models").stdout,
    )
    print("ok  a release with tlsSecret and workers.apiKeySecret serves TLS")
    run("helm uninstall tls")


def check_monitoring(guide):
    before = pods()
    guide.run("monitoring.podMonitor")
    rules = [rule for group in get("prometheusrule covey")["spec"]["groups"] for rule in group["rules"]]
    source = re.findall(
        r"^\s*- (?:alert|record):", Path("gateway-plugin/ops/covey.rules.yml").read_text(), re.MULTILINE
    )
    expect(len(rules) == len(source) > 0, f"the PrometheusRule has all {len(source)} rules", len(rules))

    dashboard = json.loads(get("configmap covey-grafana")["data"]["covey.json"])
    expect(
        dashboard == json.loads(Path("gateway-plugin/ops/covey.grafana.json").read_text()),
        "the ConfigMap has the dashboard",
    )

    monitor = get("podmonitor covey")["spec"]
    selector = ",".join(f"{label}={value}" for label, value in monitor["selector"]["matchLabels"].items())
    targets = [
        f"{pod['status']['podIP']}:{port['containerPort']}"
        for pod in get(f"pods -l {selector}")["items"]
        for port in pod["spec"]["containers"][0]["ports"]
        if port["name"] == monitor["podMetricsEndpoints"][0]["port"]
    ]
    scraped = sum("covey_gateway_ready 1" in run(f"curl -s http://{target}/metrics") for target in targets)
    expect(
        scraped == 3 and pods() == before,
        "the PodMonitor selects the metrics of three pods, which were not replaced",
        scraped,
    )


def main():
    started = time.monotonic()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with cluster([WORK / "covey.tar", program_image("worker", os.environ["SIM"], "worker")]):
        guide = Guide()
        start_workers()
        variants.check()
        check_install(guide)
        check_commands(guide)
        check_upgrade(guide)
        check_invalid_setting()
        check_rotation(guide)
        check_pickers(guide)
        check_persistence(guide)
        check_own_secret()
        check_monitoring(guide)
        check_secret_files()
        guide.run("helm uninstall")
        expect(not guide.commands, f"all commands of {PAGE} have run", guide.commands)
    print(f"passed in {time.monotonic() - started:.0f} s")


if __name__ == "__main__":
    try:
        main()
    except CheckFailure as failure:
        sys.exit(f"FAILED: {failure}\nThe logs are in target/kubernetes.")
