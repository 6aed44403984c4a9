# A worker for a script with federation="env:FLEET_SECRET"; docs/details/loop-server.md explains it. In a clone of the
# repository:
#   podman build -t quorate-worker -f examples/federation/worker.Containerfile .
# Beside your script, write a Containerfile with these lines, and a `RUN pip install` for its other packages:
#   FROM quorate-worker
#   COPY train.py /app/
# Build that image, and give it to fleet.yaml, or run it; a GPU needs NVIDIA's Container Toolkit:
#   podman build -t my-training .
#   FLEET_SECRET="$(cat fleet.json)" podman run -d -e FLEET_SECRET --restart=on-failure:4 --stop-timeout 30 \
#       --shm-size 2g --device nvidia.com/gpu=all -v quorate-output:/output my-training
# This image has never been built or run. A test builds the package from the files that it copies.
FROM python:3.14-slim
# Triton compiles C at run time. The base image has Python's headers.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev tini && rm -r /var/lib/apt/lists/*
# Only what the package is built from: the clone may also hold keys and data, which would stay in a layer of the image.
COPY pyproject.toml setup.py README.md LICENSE /source/
COPY quorate /source/quorate
COPY recipes /source/recipes
COPY clusters /source/clusters
# On x86-64, the default build of PyTorch brings CUDA and Triton.
RUN mkdir /source/examples && pip install --no-cache-dir '/source[federation,kernels]' && rm -r /source
# Triton and numba cache their kernels in the home folder.
RUN useradd --uid 1000 --create-home quorate && install -d -o quorate -g quorate /output
USER 1000
ENV PYTHONUNBUFFERED=1 NVIDIA_DRIVER_CAPABILITIES=compute,utility
# Some clusters mount the GPU's driver here.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64
# A worker that loses its server saves the model here, so mount a volume.
WORKDIR /output
# As process 1, Python would ignore SIGTERM outside the training. tini passes it to the script's main process alone.
ENTRYPOINT ["tini", "--"]
CMD ["python", "/app/train.py"]
