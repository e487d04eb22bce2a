"""A Kubernetes cluster with one node: control plane, kubelet, containerd, kube-proxy and CoreDNS.

The cluster must run in the namespaces that run.sh creates, and its kubelet cannot change the host's kernel settings.
Network policies and resource limits are not enforced.
"""

import contextlib
import hashlib
import io
import json
import os
import re
import secrets
import shutil
import subprocess
import tarfile
import time
from pathlib import Path

from rig.expectations import CheckFailure
from rig.processes import Process

WORK = Path(os.environ["WORK"])
NODE = "10.200.0.1"
PODS = "10.201.0.0/24"
SERVICES = "10.202.0.0/24"
SOCKET = "/run/containerd/containerd.sock"
# Waits end as soon as their condition holds. This limit only turns a hang into a failure.
WAIT_SECONDS_MAX = 300
# The processes of the cluster, by name.
SERVERS = {}


def expect(condition, claim, found=None, quiet=False):
    if not condition:
        raise CheckFailure(f"expected: {claim}" + ("" if found is None else f"\nfound: {found}"))
    if not quiet:
        print(f"ok  {claim}")


def attempt(command, stdin=None):
    """Runs a shell command. The result has its exit code and output."""
    shell = ["timeout", str(3 * WAIT_SECONDS_MAX), "bash", "-o", "pipefail", "-c", command]
    return subprocess.run(shell, input=stdin or "", capture_output=True, text=True, check=False)


def run(command, stdin=None):
    """Returns the standard output of a shell command that must succeed."""
    result = attempt(command, stdin)
    if result.returncode:
        raise CheckFailure(f"`{command}` has failed:\n{result.stdout[-2000:]}{result.stderr[-2000:]}")
    return result.stdout


def until(what, condition):
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        for server in SERVERS.values():
            server.check()
        if time.monotonic() > deadline:
            raise CheckFailure(f"this has not happened: {what}")
        time.sleep(1)


def apply(*objects):
    run("kubectl apply -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def write(name, content):
    path = WORK / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def start(command):
    arguments = command.split()
    name = arguments[0]
    SERVERS[name] = Process(arguments, WORK / f"{name}.log")


def program_image(name, program, *arguments):
    """Returns the archive of an image that contains one program of the host and its shared libraries."""
    inside = f"/bin/{Path(program).name}"
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as files:
        files.add(program, inside)
        for library in re.findall(r"(/\S+) \(0x", attempt(f"ldd '{program}'").stdout):
            files.add(library)

    config = {
        "architecture": run("dpkg --print-architecture").strip(),
        "os": "linux",
        "config": {"Entrypoint": [inside, *arguments], "User": "65532:65532"},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getvalue()).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [f"localhost/{name}:test"], "Layers": ["layer.tar"]}]
    parts = {
        "layer.tar": layer.getvalue(),
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }

    with tarfile.open(WORK / f"{name}.tar", "w") as archive:
        for part, content in parts.items():
            entry = tarfile.TarInfo(part)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return WORK / f"{name}.tar"


def isolate():
    if os.getppid() != 1:
        raise CheckFailure("this script changes mounts and addresses: start it with `make check-kubernetes`")

    resolver = write("resolv.conf", f"nameserver {NODE}\nsearch svc.cluster.local\noptions ndots:5\n")
    run(f"""set -e
        mount --bind {resolver} /etc/resolv.conf
        # The kubelet and containerd have fixed paths in these directories.
        for folder in /run /var/lib /var/log; do mount -t tmpfs -o mode=755 tmpfs $folder; done
        [ -e /etc/resolv.conf ] || install -D {resolver} "$(realpath -m /etc/resolv.conf)"
        # The kubelet would change these settings for the whole host, so give it copies.
        for folder in /proc/sys/vm /proc/sys/kernel; do mount --bind -o ro $folder $folder; done
        for file in /proc/sys/{{vm/{{overcommit_memory,panic_on_oom}},kernel/{{panic,panic_on_oops,keys/root_max*}}}}; do
            cat $file > /run/${{file##*/}} && mount --bind /run/${{file##*/}} $file
        done
        mount --make-rshared /
        hostname node
        ip link set lo up
        ip link add eth0 type veth peer name void
        ip link set eth0 up && ip link set void up
        ip address add {NODE}/24 dev eth0
        ip route add default dev eth0""")

    for name in [
        name for name in os.environ if name.lower().endswith("_proxy") or name.startswith(("COVEY_", "HELM_"))
    ]:
        del os.environ[name]
    os.environ["HOME"] = str(WORK)


def start_control_plane():
    token = secrets.token_hex(16)
    tokens = write("tokens.csv", f"{token},admin,admin,system:masters\n")
    key = WORK / "accounts.key"
    certificate = WORK / "certificates/apiserver.crt"
    config = write(
        "kubeconfig",
        {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [
                {
                    "name": "test",
                    "cluster": {"server": f"https://{NODE}:6443", "certificate-authority": str(certificate)},
                }
            ],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        },
    )
    config.chmod(0o600)
    os.environ["KUBECONFIG"] = str(config)

    # Every namespace enforces the `restricted` Pod Security Standard.
    admission = write(
        "admission.json",
        {
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AdmissionConfiguration",
            "plugins": [
                {
                    "name": "PodSecurity",
                    "configuration": {
                        "apiVersion": "pod-security.admission.config.k8s.io/v1",
                        "kind": "PodSecurityConfiguration",
                        "defaults": {"enforce": "restricted", "warn": "restricted"},
                    },
                }
            ],
        },
    )

    run(f"openssl genrsa -out {key} 2048")
    start("etcd --data-dir /var/lib/etcd")
    start(f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {NODE}
        --cert-dir {certificate.parent}
        --service-cluster-ip-range {SERVICES} --authorization-mode RBAC --token-auth-file {tokens}
        --admission-control-config-file {admission}
        --service-account-issuer https://kubernetes.default.svc --service-account-key-file {key}
        --service-account-signing-key-file {key}
        --kubelet-preferred-address-types InternalIP""")
    until("the API server is ready", lambda: attempt("kubectl get --raw /readyz").returncode == 0)

    common = f"--kubeconfig {config} --leader-elect=false --secure-port 0"
    start(
        f"kube-controller-manager {common} --root-ca-file {certificate} "
        "--flex-volume-plugin-dir /var/lib/volume-plugins"
    )
    start(f"kube-scheduler {common}")

    zones = write(
        "Corefile", f"cluster.local:53 {{\n bind {NODE}\n kubernetes {{\n  kubeconfig {config} test\n }}\n}}\n"
    )
    start(f"coredns -conf {zones}")


def start_runtime(images):
    network = write(
        "cni/pods.conflist",
        {
            "cniVersion": "0.4.0",
            "name": "pods",
            "plugins": [
                {"type": "ptp", "ipam": {"type": "host-local", "subnet": PODS, "routes": [{"dst": "0.0.0.0/0"}]}}
            ],
        },
    )
    config = write(
        "containerd.toml",
        f"""version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "localhost/pause:test"
        disable_cgroup = true
        disable_apparmor = true
        restrict_oom_score_adj = true
        containerd.snapshotter = "native"
        cni = {{ bin_dir = "{os.environ["TOOLS"]}/lib/cni", conf_dir = "{network.parent}" }}
        """,
    )
    start(f"containerd --config {config}")
    until("containerd is ready", lambda: attempt("ctr version").returncode == 0)

    for image in [*images, program_image("pause", shutil.which("sleep"), "infinity")]:
        run(f"ctr --namespace k8s.io images import --snapshotter native {image}")
        image.unlink()


def start_node():
    config = write(
        "kubelet.json",
        {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "containerRuntimeEndpoint": f"unix://{SOCKET}",
            "clusterDNS": [NODE],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "volumePluginDir": "/var/lib/volume-plugins",
            "failSwapOn": False,
            "oomScoreAdj": 0,
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "localStorageCapacityIsolation": False,
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {"memory.available": "0%"},
        },
    )
    start(f"kubelet --config {config} --kubeconfig {os.environ['KUBECONFIG']} --node-ip {NODE}")
    until(
        "the node is ready", lambda: attempt("kubectl wait node/node --for condition=Ready --timeout 0").returncode == 0
    )
    start(f"""kube-proxy --kubeconfig {os.environ["KUBECONFIG"]} --cluster-cidr {PODS} --oom-score-adj 0
        --conntrack-max-per-core 0
        --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0""")


@contextlib.contextmanager
def cluster(images):
    """Runs the cluster. `images` are archives, which are deleted after their import."""
    isolate()
    start_runtime(images)
    start_control_plane()
    start_node()
    try:
        yield
    finally:
        SERVERS["kubelet"].kill()
        attempt(f"cp -r /var/log/pods {WORK}; kubectl get all,events --all-namespaces -o wide > {WORK}/objects.txt")

        # Delete the containers explicitly, because their cgroups would outlive the namespaces.
        runc = "runc --root /run/containerd/runc/k8s.io"
        attempt(f"{runc} list --quiet | xargs -n 1 {runc} delete --force")
