"""One way to a database, wherever it is: a program need not know whether it is a cluster's, as in production, or a test's."""

from __future__ import annotations

import os

from marble.database import Database
from marble.errors import UsageError
from marble.runtime.memory_files import IN_MEMORY


def connect(
    url: str | os.PathLike[str],
    *,
    timeout_s: float = 30.0,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    tls_ca: str | os.PathLike[str] | None = None,
    tls_cert: str | os.PathLike[str] | None = None,
    tls_key: str | os.PathLike[str] | None = None,
) -> Database:
    """Connect to a cluster, or open an embedded database in its place.

    Parameters
    ----------
    url
        ``grpc://host:port,…`` or, if its nodes encrypt, ``grpc+tls://…``. Also ``":memory:"``, or a directory that begins with ``/`` or
        ``.``: that calls `marble.open`, and ignores the other arguments.
    timeout_s
        How many seconds a call may take.
    token, token_file
        The bearer token, or a file with it, which is read again when it changes. None: the file that MARBLE_TOKEN_FILE names.
    tls_ca, tls_cert, tls_key
        PEM files: the CA of the nodes' certificates (None: MARBLE_CA, or else the system's CAs), and the client's own
        certificate and key, where the cluster wants one (None: MARBLE_CERT and MARBLE_KEY).

    Returns
    -------
    Database
        To be closed, or used with ``with``; else it ends when it and its tables have been collected. To a cluster nothing is sent before
        the first call.

    Raises
    ------
    UsageError
        If `url` is not of that form, or `timeout_s` or a file is invalid.
    """
    if isinstance(url, os.PathLike) or (isinstance(url, str) and url.startswith(("/", ".", IN_MEMORY))):
        from marble.node import local  # a client needs no node

        return local.open(url)
    from marble.client import client  # nor such a database a client

    try:
        found = client.connect(
            url,
            timeout_s=timeout_s,
            token=token,
            token_file=token_file,
            tls_ca=tls_ca,
            tls_cert=tls_cert,
            tls_key=tls_key,
        )
    except UsageError as error:
        if isinstance(url, str) and os.path.isdir(url):
            raise UsageError(f"{url!r} is no address: for the directory write ./{url}, or use marble.open") from None
        raise error
    found.place = url
    return found
