"""What `mesh deploy` prints is accepted by those it is for."""

import os
import pwd
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import kubernetes_validate
import pytest
import trio
import trio.testing
import yaml

from mesh.app import systemd
from mesh.app.peer import GRACE_S
from mesh.cli import main
from mesh.config import load
from mesh.identity.certificate import COMMON_NAME


def printed(capsys, *arguments):
    assert main(["deploy", *arguments]) == 0
    return capsys.readouterr().out


def test_the_manifests_follow_the_schemas_of_kubernetes(capsys):
    text = printed(capsys, "kubernetes", "--site", "ams.lab", "--gpus", "2", "--advertise", "ams.example")
    service, stateful = yaml.safe_load_all(text)
    for document in (service, stateful):
        kubernetes_validate.validate(document, "1.30", strict=True)
    pod = stateful["spec"]["template"]["spec"]
    given = {each["name"]: each["value"] for each in pod["containers"][0]["env"]}
    variables = {key: value for key, value in given.items() if key.startswith("MESH_")}
    config = load({}, variables, has_identity=lambda folder: True)
    assert (config.site, config.advertise, config.logs) == ("ams.lab", "ams.example:7700", "json")
    # The volume's root is root's, and Kubernetes must not open the keys to the group at each start.
    assert config.data_dir.parent == Path(pod["containers"][0]["volumeMounts"][0]["mountPath"])
    assert pod["securityContext"]["fsGroupChangePolicy"] == "OnRootMismatch"
    assert 60 < config.move_s < pod["terminationGracePeriodSeconds"] - GRACE_S
    assert pod["hostNetwork"] and service["metadata"]["name"] == stateful["spec"]["serviceName"] == "isthmus-ams-lab"


#: What the expressions in the chart's manifests come to for this site.
VALUES = {
    'include "isthmus.name" .': "isthmus-ams-lab",
    'include "isthmus.address" .': "ams.example",
    ".Values.site": "ams.lab",
    ".Values.image": "isthmus",
    ".Values.imagePullPolicy": "IfNotPresent",
    ".Values.disk": "100Gi",
    "toJson .Values.resources": '{"requests": {"memory": "16Gi"}, "limits": {"memory": "16Gi"}}',
    "not (empty .Values.advertise)": "true",
    'empty .Values.advertise | ternary "ClusterFirst" "ClusterFirstWithHostNet"': "ClusterFirstWithHostNet",
}


def test_the_chart_comes_to_the_same_manifests(capsys, tmp_path):
    site = ("--site", "ams.lab", "--advertise", "ams.example")
    printed(capsys, "helm", *site, "-o", str(tmp_path))
    template = (tmp_path / "templates" / "peer.yaml").read_text()
    template, optional = re.subn(r"(?s){{- (with|range) .*?{{- end }}\n", "", template)  # their values are empty
    assert optional == 5
    found = list(yaml.safe_load_all(re.sub(r"{{ (.*?) }}", lambda each: VALUES[each[1]], template)))
    assert found == list(yaml.safe_load_all(printed(capsys, "kubernetes", *site)))
    assert yaml.safe_load((tmp_path / "values.yaml").read_text())["resources"]["limits"] == {"memory": "16Gi"}
    assert main(["deploy", "helm"]) == 2 and "name it with -o DIR" in capsys.readouterr().err
    assert main(["deploy", "helm", "-o", "/dev/null/chart"]) == 2 and "cannot write" in capsys.readouterr().err


#: `make kube` puts one beside this interpreter.
HELM = shutil.which("helm") or shutil.which("helm", path=Path(sys.executable).parent)


@pytest.mark.skipif(HELM is None, reason="THE CHART IS NOT TESTED: helm is not installed, `make kube` does it")
def test_helm_accepts_the_chart(capsys, tmp_path):
    printed(capsys, "helm", "--site", "fra", "-o", str(tmp_path))
    subprocess.run([HELM, "lint", "--strict", tmp_path], check=True, timeout=60)
    command = [HELM, "template", "isthmus-ams", tmp_path, "--set", "site=Ams.lab"]
    more = "env.MESH_NODES=2,nodeSelector.zone=a,tolerations[0].key=gpu,imagePullSecrets[0].name=s,storageClass=fast"
    command += ["--set", more]
    made = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    for document in yaml.safe_load_all(made):
        kubernetes_validate.validate(document, "1.30", strict=True)
        assert document["metadata"]["name"] == "isthmus-ams-lab"
    pod = document["spec"]["template"]["spec"]
    assert {"name": "MESH_NODES", "value": "2"} in pod["containers"][0]["env"]
    assert (pod["nodeSelector"], pod["tolerations"]) == ({"zone": "a"}, [{"key": "gpu"}])
    assert pod["imagePullSecrets"] == [{"name": "s"}]
    assert document["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"


@pytest.mark.parametrize(
    ("image", "policy"),
    [("isthmus", "IfNotPresent"), ("registry.example:5000/isthmus", "Always"), ("lab/isthmus:2", "IfNotPresent")],
)
def test_a_pod_uses_a_local_image_and_takes_a_token_from_a_secret(capsys, image, policy):
    _, stateful = yaml.safe_load_all(printed(capsys, "kubernetes", "--site", "a", "--image", image, "--memory", "1GiB"))
    (container,) = stateful["spec"]["template"]["spec"]["containers"]
    assert (container["imagePullPolicy"], container["resources"]["limits"]["memory"]) == (policy, str(1 << 30))
    assert container["envFrom"] == [{"secretRef": {"name": "isthmus-a-environment", "optional": True}}]


def test_a_peer_is_back_after_a_reboot_with_its_gpu_and_no_token_is_written_down(capsys, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    compose, unit = printed(capsys, "compose"), printed(capsys, "systemd")
    (peer,) = yaml.safe_load(compose)["services"].values()
    assert peer["restart"] == "unless-stopped" and peer["environment"]["HF_TOKEN"] is None
    assert re.search(r"^ExecStartPre=-\+.*nvidia-modprobe -u", unit, re.MULTILINE) and "NoNewPrivileges=yes" in unit
    assert "hf_secret" not in compose + unit


def test_deployments_give_nccl_and_rdma_shared_and_locked_memory(capsys):
    (peer,) = yaml.safe_load(printed(capsys, "compose"))["services"].values()
    assert (peer["shm_size"], peer["ulimits"]) == ("1g", {"memlock": -1})
    assert "\nLimitMEMLOCK=infinity\n" in printed(capsys, "systemd")
    _, stateful = yaml.safe_load_all(printed(capsys, "kubernetes"))
    pod = stateful["spec"]["template"]["spec"]
    (name,) = (each["name"] for each in pod["containers"][0]["volumeMounts"] if each["mountPath"] == "/dev/shm")
    assert {"name": name, "emptyDir": {"medium": "Memory"}} in pod["volumes"]


def test_the_unit_runs_as_this_process_does_whatever_the_environment_names(capsys, monkeypatch):
    monkeypatch.delenv("SUDO_USER", raising=False)
    monkeypatch.setenv("LOGNAME", "former")
    assert f"\nUser={pwd.getpwuid(os.getuid()).pw_name}\n" in printed(capsys, "systemd")


def test_a_job_that_loads_raises_no_critical_alert(capsys):
    (group,) = yaml.safe_load(printed(capsys, "prometheus"))["groups"]
    assert [rule["labels"]["severity"] for rule in group["rules"] if "loading" in rule["expr"]] == ["warning"]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="this machine has no systemd")
def test_systemd_accepts_the_unit(capsys, tmp_path):
    unit = tmp_path / "isthmus.service"
    unit.write_text(printed(capsys, "systemd", "--site", "ams").replace("/usr/local/bin/mesh", "/bin/true"))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_compose_file_shares_the_accounts_folder(capsys):
    text = printed(capsys, "compose", "--site", "ams")
    (peer,) = yaml.safe_load(text)["services"].values()
    for volume in peer["volumes"]:
        assert volume["bind"] == {"create_host_path": False} and volume["source"] in text.splitlines()[0]
    assert peer["command"] == ["mesh", "up", "--site", "ams"] and peer["user"] == f"{os.getuid()}:{os.getgid()}"


def test_prometheus_is_told_to_expect_the_certificate_of_a_site(capsys):
    example = [line[1:] for line in printed(capsys, "prometheus").splitlines() if line.startswith("#  ")]
    (scrape,) = yaml.safe_load("\n".join(example))["scrape_configs"]
    assert (scrape["scheme"], scrape["tls_config"]["server_name"]) == ("https", COMMON_NAME)


def test_an_unknown_target_and_a_size_without_sense_are_refused(capsys):
    assert main(["deploy", "sysd"]) == main(["deploy", "kubernetes", "--memory", "lots"]) == 2
    assert "did you mean 'systemd'?" in capsys.readouterr().err


def test_systemd_hears_that_the_peer_is_ready_and_lives(tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        monkeypatch.setenv("WATCHDOG_USEC", "2000000")

        async def main():
            systemd.notify("READY=1")
            with trio.move_on_after(2.5):
                await systemd.keep_alive()

        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        manager.setblocking(False)
        assert [manager.recv(100) for _ in range(4)] == [b"READY=1", *[b"WATCHDOG=1"] * 3]


def test_a_line_break_in_a_folder_does_not_get_into_the_compose_file(capsys, monkeypatch):
    monkeypatch.setenv("HF_HOME", "/models\nname: other")
    assert main(["deploy", "compose"]) != 0
    out, error = capsys.readouterr()
    assert not out and "set HF_HOME" in error
