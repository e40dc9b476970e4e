"""Opens a peer's HTTP port: the inference APIs, the dashboard and metrics."""

from __future__ import annotations

from functools import partial

from mesh.app.bootstrap import Bootstrap
from mesh.app.control_plane import ControlPlane
from mesh.app.sharing import SharingServicer
from mesh.common.address import DEFAULT_HTTP, split_address
from mesh.config import PeerConfig, is_loopback
from mesh.config.values import AUTO
from mesh.daemon.dashboard.documents import Documents
from mesh.daemon.dashboard.losses import LossForecast
from mesh.daemon.dashboard.models import ModelControls
from mesh.daemon.dashboard.routes import Dashboard
from mesh.daemon.dashboard.site import SiteControls
from mesh.daemon.http.anthropic import Anthropic
from mesh.daemon.http.app import app_of, build_app
from mesh.daemon.http.endpoints import ApiHandlers
from mesh.daemon.http.middleware import AuthMiddleware
from mesh.daemon.http.ollama import Ollama
from mesh.daemon.http.openai import OpenAI
from mesh.daemon.http.pooling import PoolingApi
from mesh.daemon.http.server import serve
from mesh.daemon.http.tls import Certificate
from mesh.daemon.jobs.fetch import HubFetch
from mesh.daemon.services.identity_service import IdentityServicer
from mesh.daemon.services.library import Library
from mesh.daemon.services.mesh_service import MeshServicer
from mesh.daemon.services.on_demand import OnDemand
from mesh.daemon.services.prospects import Prospects
from mesh.daemon.sharing.guest_port import GuestPort
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Caller, user_of
from mesh.protocol.modelfile import Modelfile


async def open_http(
    config: PeerConfig,
    base: Bootstrap,
    control: ControlPlane,
    documents: Documents,
    auth: AuthMiddleware,
    *,
    service: MeshServicer,
    sharing: SharingServicer,
    identities: IdentityServicer | None,
) -> str:
    """Start the HTTP server, which runs until the peer stops, and return its base URL.

    Raises MeshError if the port cannot be opened.
    """
    losses = LossForecast(control.view, control.registry, control.any_job, control.helpers)
    dashboard = Dashboard(
        documents,
        control.any_job,
        losses,
        ModelControls(service, control.directory, control.view),
        sharing.usage.report,
        site=SiteControls(service, base.cluster, identities),
    )
    jobs, directory = control.any_job, control.directory
    assert directory is not None, "only a simulated peer has no files, and it has no HTTP port"
    prospects = Prospects(service, control.registry, control.view, control.peer.elsewhere, control.helpers)
    on_demand = OnDemand(config.site, service, control.registry, directory, prospects, nursery=base.nursery)
    library = Library(
        service,
        jobs,
        directory,
        base.weights,
        control.view,
        on_demand=on_demand,
        read_details=control.helpers.details,
        download=HubFetch(None),
    )

    async def modelfile_of(model: str, caller: Caller, job: str) -> Modelfile | None:
        return await directory.modelfiles.of(model, user_of(caller, config.site), job)

    common = jobs, control.helpers.read, on_demand
    apis: list[ApiHandlers] = [
        api(*common, route_of=service.route, modelfile_of=modelfile_of) for api in (OpenAI, Anthropic, PoolingApi)
    ]
    apis.append(Ollama(*common, route_of=service.route, modelfile_of=modelfile_of, library=library))
    app = build_app(control.peer, [*(route for api in apis for route in api.routes(auth)), *dashboard.routes(auth)])
    certificate = _certificate(config, base.cluster)
    first, otherwise = (DEFAULT_HTTP, "127.0.0.1:0") if config.http == AUTO else (config.http, "")
    address = await base.nursery.start(partial(serve, app, first, otherwise=otherwise, certificate=certificate))
    if base.cluster is not None and (switch := base.switch) is not None:
        routes = [route for api in apis for route in api.routes(auth.for_keys_only())]
        sharing.guests = GuestPort(
            config.data_dir,
            app_of(routes),
            base.nursery,
            listen=base.address,
            public=lambda: switch.advertise if config.advertise else switch.mapped or switch.advertise,
            port_mapping=config.port_mapping and not is_loopback(split_address(base.address)[0]),
            key_file=base.cluster.identity.folder / "key.pem",
        )
        await sharing.guests.restore()
    return f"{'http' if certificate is None else 'https'}://{address}"


def _certificate(config: PeerConfig, cluster: Cluster | None) -> Certificate | None:
    """The HTTP port's TLS certificate: the configured one, else the site's own unless on loopback, else None."""
    if config.http_certificate is not None and config.http_key is not None:
        return Certificate(config.http_certificate, config.http_key)
    if cluster is None or config.http == AUTO or is_loopback(split_address(config.http)[0]):
        return None
    return Certificate(cluster.identity.folder / "certificate.pem", cluster.identity.folder / "key.pem")
