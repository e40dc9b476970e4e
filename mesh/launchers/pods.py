"""Settings of Kubernetes pods."""

#: A container's default /dev/shm has 64 MiB, too little for NCCL to start. Use of this volume counts as the pod's
#: memory.
SHARED_MEMORY = {"name": "shm", "emptyDir": {"medium": "Memory"}}
SHARED_MEMORY_MOUNT = {"name": "shm", "mountPath": "/dev/shm"}


def pull_policy(image: str) -> str:
    """Choose the imagePullPolicy: Kubernetes' default, except that an image without a registry or owner is local.

    By default Kubernetes always pulls an untagged image, and would ask Docker Hub for one that was built or loaded
    locally.
    """
    _, slash, name = image.rpartition("/")
    is_latest = ":" not in name or name.endswith(":latest")
    return "Always" if slash and is_latest and not image.startswith("localhost/") else "IfNotPresent"
