"""The command that Kubernetes manifests of every release start: see `mesh.launchers`."""
