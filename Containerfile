# An image with one peer: `docker build -f Containerfile -t isthmus .`, or the same with podman. For GPUs of NVIDIA:
# --build-arg TORCH="torch==2.16.0 --index-url https://download.pytorch.org/whl/cu130"
# For RDMA: --build-arg UCX=1
ARG UCX=0

FROM python:3.14-slim AS ucx-0
RUN mkdir /opt/ucx

FROM mambaorg/micromamba:2 AS ucx-1
USER root
RUN micromamba create --yes --prefix /opt/ucx --override-channels --channel conda-forge ucx

FROM ucx-${UCX} AS ucx

# With a compiler, for miniupnpc.
FROM python:3.14 AS build
WORKDIR /source
COPY . .
RUN pip wheel --no-deps --wheel-dir /wheel --constraint constraints.txt . miniupnpc

FROM python:3.14-slim
ARG UCX
ARG TORCH="torch==2.16.0 --index-url https://download.pytorch.org/whl/cpu"
COPY --from=build /wheel /source/constraints.txt /wheel/
# The constraints name PyTorch's builds for CPUs; the one that was asked for is there already.
RUN pip install --no-cache-dir ${TORCH} \
    && grep -v '^torch==' /wheel/constraints.txt > /wheel/others.txt \
    && pip install --no-cache-dir --constraint /wheel/others.txt /wheel/*.whl \
    && if [ "${UCX}" = 1 ]; then pip install --no-cache-dir --constraint /wheel/others.txt ucxx-cu13; fi
COPY --from=ucx /opt/ucx /opt/ucx
ENV UCX_HOME=/opt/ucx
RUN useradd --create-home --uid 1000 mesh
USER mesh
# By default the peer listens on loopback, which only `--network host` shares: see `mesh deploy compose`. These ports are
# those of a site with an identity, and with MESH_LISTEN=0.0.0.0:7700 and MESH_HTTP=0.0.0.0:7780.
EXPOSE 7700/tcp 7700/udp 7780/tcp
STOPSIGNAL SIGTERM
CMD ["mesh", "up"]
