# Every program of a cluster: a node, an etcd member, a coordinator. Made by `kessai compose`.
ARG BASE
FROM ${BASE}
COPY usr /usr
ENV PATH=/usr/lib/kessai/runtime/bin:$PATH
ENV PYTHONPATH=/usr/lib/kessai PYTHONUNBUFFERED=1
USER 65534
ENTRYPOINT []
