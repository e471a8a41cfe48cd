# A worker. Build from the repository's root; `make images` does.
#   BASE_IMAGE  any image with Python >= 3.11, its venv module and libstdc++; for a site's sandbox, also apt or bubblewrap >= 0.8
#   TORCH_FROM  pypi: torch and torchvision from PyPI, with CUDA, about 6 GB;
#               base: torch, torchvision and numpy of the base image, for example conda-forge's, in versions that pyproject.toml allows;
#               none: only numpy
ARG BASE_IMAGE=docker.io/library/python:3.14-slim

FROM ${BASE_IMAGE} AS build
ARG TORCH_FROM=pypi
WORKDIR /src
COPY images/install.py pyproject.toml requirements.lock ./
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=certificates \
    case "${TORCH_FROM}" in \
      pypi) python3 install.py dependencies --extra torch privacy tables ;; \
      base) python3 install.py dependencies --extra torch privacy tables --from-base torch torchvision numpy ;; \
      none) python3 install.py dependencies --extra privacy tables ;; \
      *) echo "TORCH_FROM must be pypi, base or none" >&2; exit 2 ;; \
    esac
COPY . .
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=certificates python3 images/install.py package

FROM ${BASE_IMAGE}
ARG TORCH_FROM=pypi
# A site confines code with bubblewrap. On a GPU, Triton compiles a small C module when it first runs.
RUN packages=""; \
    command -v bwrap || packages="bubblewrap"; \
    if [ "${TORCH_FROM}" = pypi ] && ! command -v gcc; then packages="$packages gcc libc6-dev"; fi; \
    if [ -n "$packages" ] && command -v apt-get; then \
      apt-get update && apt-get install --yes --no-install-recommends $packages && rm -rf /var/lib/apt/lists/*; \
    fi
COPY --from=build /opt/fedcore /opt/fedcore
# The root file system may be read-only, so bytecode is precompiled and HOME is /tmp.
ENV PATH=/opt/fedcore/bin:/usr/local/bin:/usr/bin:/bin PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 HOME=/tmp
USER 65532:65532
WORKDIR /tmp
ENTRYPOINT ["fedcore", "worker"]
