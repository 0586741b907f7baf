# Every program of a cluster: a node, an etcd member, a coordinator. Made by `kessai compose`.
ARG BASE
FROM ${BASE}
COPY usr /usr
# Containers may not write: without this each start would compile every module again.
RUN ["python3", "-m", "compileall", "-q", "/usr/lib/kessai"]
ENV PYTHONPATH=/usr/lib/kessai PYTHONUNBUFFERED=1
USER 65534
ENTRYPOINT []
