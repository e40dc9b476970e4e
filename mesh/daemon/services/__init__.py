"""The gRPC server of a peer, and its services.

`server` runs gRPC. Clients call `mesh_service`, and other peers call `peer_service`. Behind gRPC and HTTP alike,
`model_directory` resolves a model's name, `on_demand` starts its job, and `any_job` reaches that job at any peer.
"""
