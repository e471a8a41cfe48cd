# The coordinator: numpy and the accountant of client-level privacy, no torch. Build from the repository's root; `make images` does.
#   BASE_IMAGE  any image with Python >= 3.11, its venv module and libstdc++
ARG BASE_IMAGE=docker.io/library/python:3.14-slim

FROM ${BASE_IMAGE} AS build
WORKDIR /src
# For float32 sums. Without a compiler, numpy is used, with the same results at half the speed.
RUN command -v cc || { apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev; } || echo "no C compiler"
COPY images/install.py pyproject.toml requirements.lock ./
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=certificates python3 install.py dependencies --extra s3 privacy
# The wheels with which pods add FedCore to a team's own image.
COPY images/runtime.lock images/
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=certificates /opt/build-tools/bin/python install.py runtime
COPY . .
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=certificates python3 images/install.py package

FROM ${BASE_IMAGE}
COPY --from=build /opt/fedcore /opt/fedcore
# The root file system may be read-only, so bytecode is precompiled and HOME is /tmp.
ENV PATH=/opt/fedcore/bin:/usr/local/bin:/usr/bin:/bin PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 HOME=/tmp
USER 65532:65532
WORKDIR /tmp
EXPOSE 8470 9464
ENTRYPOINT ["fedcore", "coordinator"]
