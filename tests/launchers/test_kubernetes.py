"""A site's nodes are pods of a real Kubernetes, whose machines and other controllers the tests play."""

import logging

import pytest
import trio

from mesh.errors import ConfigError, WorkerError
from mesh.launchers import kubernetes
from mesh.launchers.contract import NodeInvitation
from mesh.launchers.kubernetes import Kubernetes, waiting
from mesh.launchers.manifests import JOB, JOB_SET, KINDS, LEADER_WORKER_SET, KubernetesOptions, manifests

ENTRY = NodeInvitation(b"address", bytes(32), "5eed", "/data/nodes", ("cuda",))
NAME = "isthmus-the-lab-5eed"
OPTIONS = {
    "image": "isthmus",
    "resources": {"cpu": "8", "nvidia.com/gpu": 4},
    "claims": {"/data": "shared"},
    "queue": "research",
    "topology": "example.com/rack",
    "pod": {
        "nodeSelector": {"gpu": "h100"},
        "resourceClaims": [{"name": "nic", "resourceClaimTemplateName": "rdma"}],
    },
}
WAITS = {
    "type": "PodScheduled",
    "status": "False",
    "reason": "Unschedulable",
    "message": "0/2 nodes are available: 2 Insufficient nvidia.com/gpu.",
}


#: By kr8s, which closes nothing.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed <s:ResourceWarning")


@pytest.fixture(autouse=True)
def _looks_often(monkeypatch):
    monkeypatch.setattr(kubernetes, "LOOK_S", 0.05)


def engine_of(namespace, site="the lab", *, only_serves=True, **options):
    return Kubernetes({**OPTIONS, "namespace": namespace.name, **options}, site, only_serves=only_serves)


def pods_of(namespace, held):
    """The template of the pods, once Kubernetes has accepted all of it."""
    checks = {"dryRun": "All", "fieldValidation": "Strict"}
    namespace.create(f"{held['kind'].lower()}s", held, **checks)
    spec = held["spec"]
    if held["kind"] == "Job":
        return spec["template"]
    if held["kind"] == "JobSet":
        (jobs,) = spec["replicatedJobs"]
        return pods_of(namespace, {"kind": "Job", "metadata": {"name": NAME}, **jobs["template"]})
    pods = spec["leaderWorkerTemplate"]["workerTemplate"]
    namespace.create("podtemplates", {"metadata": {"name": NAME}, "template": pods}, **checks)
    return pods


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_kubernetes_accepts_the_manifests_and_they_say_what_the_options_do(namespace, kind):
    held, secret = manifests(kind, "the lab", 2, ENTRY, KubernetesOptions(**OPTIONS))
    namespace.create("secrets", secret, dryRun="All", fieldValidation="Strict")
    assert held["metadata"]["name"] == secret["metadata"]["name"] == NAME
    assert held["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "research"
    assert NodeInvitation.read(secret["stringData"]["entry"]) == ENTRY
    pod = pods_of(namespace, held)["spec"]
    assert pod["nodeSelector"] == {"gpu": "h100"} and pod["terminationGracePeriodSeconds"] == 300
    assert pod["containers"][0]["resources"]["limits"] == OPTIONS["resources"]
    assert pod["containers"][0]["resources"]["claims"] == [{"name": "nic"}]
    (near,) = pod["affinity"]["podAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert near["podAffinityTerm"]["topologyKey"] == "example.com/rack"
    assert pod["volumes"][0]["persistentVolumeClaim"] == {"claimName": "shared"}


def test_no_object_restarts_a_gang_that_has_lost_a_pod():
    def spec(kind):
        return manifests(kind, "lab", 2, ENTRY, KubernetesOptions(image="i"))[0]["spec"]

    assert spec(JOB)["backoffLimit"] == 0
    assert spec(LEADER_WORKER_SET)["leaderWorkerTemplate"]["restartPolicy"] == "None"
    assert spec(JOB_SET)["failurePolicy"] == {"maxRestarts": 0}
    assert spec(JOB_SET)["replicatedJobs"][0]["template"]["spec"]["backoffLimit"] == 0


def test_the_name_of_a_pod_has_room_for_a_long_site():
    held, _ = manifests(JOB_SET, "a-site-with-a-long-name." * 2, 1000, ENTRY, KubernetesOptions(image="i"))
    assert len(f"{held['metadata']['name']}-nodes-0-999-abcde") <= 63


async def until(true):
    """Wait for what Kubernetes does by itself."""
    with trio.fail_after(30):
        while not true():
            await trio.sleep(0.05)


async def ends(engine, change):
    """What `watch` returns once `change` has been called, which happens while it watches."""
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(change)
            return await engine.watch()


@pytest.mark.parametrize(
    ("only_serves", "resource", "kind"), [(True, "leaderworkersets", "LeaderWorkerSet"), (False, "jobsets", "JobSet")]
)
async def test_what_the_site_does_decides_what_holds_its_nodes(namespace, role, only_serves, resource, kind):
    namespace.allow(role)
    engine = engine_of(namespace, only_serves=only_serves)
    await engine.start(2, ENTRY)
    assert namespace.names(resource) == namespace.names("secrets") == [NAME]
    await engine.stop()
    await engine.stop()
    assert namespace.names(resource) == []
    await until(lambda: namespace.names("secrets") == [])  # it goes with its owner


@pytest.mark.parametrize("missing", ["kind", "right"])
async def test_without_these_kinds_or_the_right_to_them_the_nodes_are_in_a_job(
    namespace, role, missing, caplog, monkeypatch
):
    caplog.set_level(logging.INFO)
    why = 'User "peer" cannot list resource "jobsets"'
    if missing == "kind":
        monkeypatch.setattr(kubernetes, "JOB_SET", JOB_SET._replace(version="jobset.x-k8s.io/v9"))
        why = "the cluster does not have them"
    else:
        role["rules"][0]["resources"].remove("jobsets")
    namespace.allow(role)
    engine = engine_of(namespace, only_serves=False)
    await engine.start(2, ENTRY)
    (said,) = caplog.messages
    assert said.startswith("this site's nodes are in a Job, as no JobSet can be made: ") and why in said

    async def fail():
        await until(lambda: len(namespace.all("pods")) == 2)
        name, other = namespace.names("pods")
        namespace.change("pods", name, {"conditions": [WAITS]})
        await until(lambda: "1 nodes of this site wait: 0/2 nodes are available: 2 Insufficient" in caplog.text)
        # The machine of the other pod has `grace_s` to end it, for which the site need not wait.
        there = {"metadata": {"name": other}, "target": {"kind": "Node", "name": "machine"}}
        namespace.create(f"pods/{other}/binding", there)
        namespace.change("pods", name, {"phase": "Failed"})

    assert await ends(engine, fail) == f"Job {NAME} has ended: Job has reached the specified backoff limit"


async def test_a_node_that_was_started_again_ends_the_gang(namespace, role):
    namespace.allow(role)
    engine = engine_of(namespace)
    await engine.start(2, ENTRY)

    async def restart():
        (held,) = namespace.all("leaderworkersets")
        pod = held["spec"]["leaderWorkerTemplate"]["workerTemplate"]
        namespace.create("pods", {**pod, "metadata": {**pod["metadata"], "name": "leader"}})
        ended = {"exitCode": 11, "containerID": "containerd://1"}
        container = {"name": "node", "restartCount": 1, "lastState": {"terminated": ended}}
        namespace.change(
            "pods", "leader", {"containerStatuses": [{**container, "image": "i", "imageID": "", "ready": False}]}
        )

    assert await ends(engine, restart) == f"LeaderWorkerSet {NAME} has ended: a node has ended with exit code 11"


async def test_what_a_killed_peer_has_left_is_deleted(namespace, role):
    namespace.allow(role)
    await engine_of(namespace).start(2, ENTRY)
    await engine_of(namespace, "fra").start(2, ENTRY)
    await engine_of(namespace).start(2, ENTRY._replace(gang="new"))
    assert namespace.names("leaderworkersets") == ["isthmus-fra-5eed", "isthmus-the-lab-new"]


async def test_the_log_says_where_to_look_if_a_quota_keeps_pods_from_being_made(namespace, role, caplog):
    caplog.set_level(logging.INFO)
    namespace.allow(role)
    namespace.create("resourcequotas", {"metadata": {"name": "small"}, "spec": {"hard": {"pods": "1"}}})
    namespace.change("resourcequotas", "small", {"hard": {"pods": "1"}, "used": {"pods": "0"}})
    engine = engine_of(namespace, kind="Job")
    await engine.start(2, ENTRY)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(engine.watch)
        await until(
            lambda: "1 nodes of this site wait: Kubernetes has not made their pods; `kubectl get" in caplog.text
        )
        nursery.cancel_scope.cancel()


async def test_what_kubernetes_refuses_is_told_in_one_line(namespace, role):
    refused = "^Kubernetes refused the nodes: "
    engine = engine_of(namespace, kind="Job", pod={"nodeSelektor": {"gpu": "h100"}})
    with pytest.raises(WorkerError, match=rf'{refused}jobs\.batch is forbidden: User "peer" cannot list .*"ml-\d+"$'):
        await engine.start(2, ENTRY)
    namespace.allow(role)
    with pytest.raises(WorkerError, match=rf'{refused}.*unknown field "spec\.template\.spec\.nodeSelektor"$'):
        await engine.start(2, ENTRY)


def test_the_log_tells_which_image_is_missing():
    waits = {"reason": "ImagePullBackOff", "message": 'Back-off pulling image "isthmos"'}
    assert waiting([{"containerStatuses": [{"state": {"waiting": waits}}]}]) == ['Back-off pulling image "isthmos"']


@pytest.mark.parametrize(
    ("options", "why"), [({}, "image: Field required"), ({"image": "i", "gpus": 1}, "gpus: Extra inputs")]
)
def test_wrong_options_are_named(options, why):
    with pytest.raises(ConfigError, match=why):
        Kubernetes(options, "lab", only_serves=True)
