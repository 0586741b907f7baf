"""Mutual TLS for servers and tools. Certificates are issued by `deploy.tls`.

`connections` holds one process's certificate and opens its channels. `identity` reads a holder from
a certificate, `trust` knows the CAs, and `revocations` keeps the revocation list.
"""
