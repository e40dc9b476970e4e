"""A Kubernetes cluster without machines: its API, and the controllers that make a Job's pods and delete what has lost
its owner. Tests play the machines, and the controllers of other kinds of objects.
"""

import gc
import json
import os
import re
import shutil
import subprocess
import sys
import time
from itertools import count
from pathlib import Path

import httpx
import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from simulations.processes import free_ports

PROGRAMS = Path(sys.executable).parent
GROUPS = {
    "jobs": "batch/v1",
    "jobsets": "jobset.x-k8s.io/v1alpha2",
    "leaderworkersets": "leaderworkerset.x-k8s.io/v1",
    "roles": "rbac.authorization.k8s.io/v1",
    "rolebindings": "rbac.authorization.k8s.io/v1",
}
#: Two users with their names as tokens. One may do all, the other what a role allows.
USERS = 'admin,admin,1,"system:masters"\npeer,peer,2\n'

ANY, TEXT = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}, {"type": "string"}
COUNT = {"type": "integer", "minimum": 0}


def only(**properties):
    return {"type": "object", "properties": properties}


#: What the custom resources allow in a `spec`, by their own definitions, but for the pods in them.
SPECS = {
    "LeaderWorkerSet": only(
        replicas=COUNT,
        leaderWorkerTemplate=only(
            leaderTemplate=ANY,
            workerTemplate=ANY,
            size=COUNT,
            restartPolicy={**TEXT, "enum": ["Default", "RecreateGroupOnPodRestart", "RecreateGroupAfterStart", "None"]},
            subGroupPolicy=ANY,
        ),
        rolloutStrategy=ANY,
        startupPolicy={**TEXT, "enum": ["LeaderCreated", "LeaderReady"]},
        networkConfig=ANY,
    ),
    "JobSet": only(
        replicatedJobs={
            "type": "array",
            "items": only(name=TEXT, groupName=TEXT, template=ANY, replicas=COUNT),
        },
        network=ANY,
        successPolicy=ANY,
        failurePolicy=only(maxRestarts=COUNT, restartStrategy={**TEXT, "enum": ["Recreate", "BlockingRecreate"]}),
        startupPolicy=ANY,
        suspend={"type": "boolean"},
        coordinator=ANY,
        managedBy=TEXT,
        ttlSecondsAfterFinished=COUNT,
    ),
}


def definition(kind, spec):
    """Of a custom resource."""
    plural = f"{kind.lower()}s"
    group, version = GROUPS[plural].split("/")
    schema = {"openAPIV3Schema": only(spec=spec, status=ANY)}
    return {
        "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved, a test"}},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": version, "served": True, "storage": True, "schema": schema}],
        },
    }


class Namespace:
    """One of the cluster. Only pods that keep to the strictest policy are let in."""

    def __init__(self, api, name):
        self.api, self.name = api, name
        policy = {"pod-security.kubernetes.io/enforce": "restricted"}
        api.post("/api/v1/namespaces", json={"metadata": {"name": name, "labels": policy}}).raise_for_status()

    def path(self, kind):
        group = GROUPS.get(kind)
        return f"/{f'apis/{group}' if group else 'api/v1'}/namespaces/{self.name}/{kind}"

    def create(self, kind, document, **query):
        answer = self.api.post(self.path(kind), json=document, params=query)
        assert answer.is_success, answer.json()["message"]

    def all(self, kind):
        return self.api.get(self.path(kind)).raise_for_status().json()["items"]

    def names(self, kind):
        return [each["metadata"]["name"] for each in self.all(kind)]

    def change(self, kind, name, status):
        """What the machine or the controller does that has this object."""
        content = {"Content-Type": "application/merge-patch+json"}
        path = f"{self.path(kind)}/{name}/status"
        self.api.patch(path, json={"status": status}, headers=content).raise_for_status()

    def allow(self, role):
        """Give the peer a role."""
        self.create("roles", role)
        granted = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": role["metadata"]["name"]}
        peer = {"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "peer"}
        self.create("rolebindings", {"metadata": {"name": "peer"}, "roleRef": granted, "subjects": [peer]})


@pytest.fixture
def role():
    """The documentation's."""
    text = Path(__file__).parents[2].joinpath("docs/reference/deployment.md").read_text()
    (found,) = map(yaml.safe_load, re.findall(r"```yaml\n(.*?kind: Role\n.*?)```", text, re.DOTALL))
    return found


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """A client of the API that may do all."""
    if not shutil.which("kube-apiserver", path=PROGRAMS) and "ISTHMUS_TEST_HUB" not in os.environ:
        pytest.skip("KUBERNETES IS NOT TESTED: `make kube` installs it")
    folder = tmp_path_factory.mktemp("kubernetes")
    port, etcd, other = free_ports(3)
    key = ec.generate_private_key(ec.SECP256R1())
    (folder / "key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    (folder / "users").write_text(USERS)
    for name in ("admin", "peer"):
        (folder / name).write_text(json.dumps(credentials(folder, port, name)))
    started = []

    def start(name, **options):
        words = [f"--{key.replace('_', '-')}={value}" for key, value in options.items()]
        with (folder / f"{name}.log").open("w") as log:
            started.append(subprocess.Popen([PROGRAMS / name, *words], stdout=log, stderr=log, cwd=folder))

    try:
        start(
            "etcd",
            data_dir="etcd",
            listen_client_urls=f"http://127.0.0.1:{etcd}",
            advertise_client_urls=f"http://127.0.0.1:{etcd}",
            listen_peer_urls=f"http://127.0.0.1:{other}",
        )
        start(
            "kube-apiserver",
            etcd_servers=f"http://127.0.0.1:{etcd}",
            bind_address="127.0.0.1",
            secure_port=port,
            cert_dir="certificate",
            token_auth_file="users",
            authorization_mode="RBAC",
            disable_admission_plugins="ServiceAccount",
            service_account_issuer="https://isthmus.test",
            service_account_key_file="key",
            service_account_signing_key_file="key",
            service_cluster_ip_range="10.0.0.0/24",
        )
        may_all = {"Authorization": "Bearer admin"}
        with httpx.Client(base_url=f"https://127.0.0.1:{port}", headers=may_all, verify=False) as client:
            client.peer = folder / "peer"
            # The usual roles take several seconds, and nobody here has one.
            ready = "/readyz?exclude=poststarthook/rbac/bootstrap-roles"
            until(lambda: client.get(ready).is_success)
            for kind, spec in SPECS.items():
                definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
                client.post(definitions, json=definition(kind, spec)).raise_for_status()
            until(lambda: all(client.get(f"/apis/{group}").is_success for group in GROUPS.values()))
            start(
                "kube-controller-manager",
                kubeconfig="admin",
                leader_elect="false",
                secure_port=0,
                controllers="job-controller,garbage-collector-controller",
            )
            yield client
    finally:
        for process in started:
            process.kill()  # the API server would wait a minute for its clients
            process.wait()


def until(true, limit_s=60.0):
    """Wait for programs that tell nobody when they are ready."""
    end_s = time.monotonic() + limit_s
    while True:
        try:
            if true():
                return
        except httpx.TransportError:
            pass
        assert time.monotonic() < end_s, "it is still not so"
        time.sleep(0.05)


def credentials(folder, port, user):
    """As kubectl has them."""
    there = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(folder / "certificate/apiserver.crt")}
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "c",
        "clusters": [{"name": "c", "cluster": there}],
        "users": [{"name": "c", "user": {"token": user}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
    }


_numbers = count()


@pytest.fixture
def namespace(api, monkeypatch):
    """A new one, and the peer's credentials where kr8s looks for them."""
    monkeypatch.setenv("KUBECONFIG", str(api.peer))
    yield Namespace(api, f"ml-{next(_numbers)}")
    gc.collect()  # what kr8s leaves open is closed here, where its warnings are ignored
