"""The validated settings of a client."""

import os
import re
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

TIMEOUT_MAX = 600
SITE_BYTES_MAX = 255
_ENDPOINT = re.compile(r"(?:(https?)://)?((?:[\w.-]+|\[[0-9a-fA-F:.]+\]):([0-9]{1,5}))/?")


@dataclass(frozen=True)
class Tls:
    """The paths of PEM files: the CA's certificate, and optionally the client's certificate and key."""

    ca: str | os.PathLike[str]
    cert: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None


class Settings:
    def __init__(
        self,
        endpoints: str | Iterable[str],
        timeout: float,
        attempt_timeout: float,
        tls: Tls | None,
        token: str | None,
        cluster_id: str | None,
        direct_routing: bool,
        site: str | None,
    ) -> None:
        endpoints = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        self.addresses = list(dict.fromkeys(_address(endpoint, tls is not None) for endpoint in endpoints))
        if not self.addresses:
            raise ValueError("endpoints must have at least one address")
        self.timeout = check_timeout("timeout", timeout)
        self.attempt_timeout = check_timeout("attempt_timeout", attempt_timeout)
        self.pem = None if tls is None else _read_pem(tls)
        self.token = None if token is None else token.strip()
        if self.token is not None and tls is None:
            raise ValueError("a token is only sent over TLS; also pass tls=Tls(ca=...)")
        if self.token is not None and not re.fullmatch(r"[!-~]{1,4096}", self.token):
            raise ValueError("token must have 1 to 4096 printable ASCII characters, without spaces")
        # Nodes refuse a TLS client without credentials, so such a client depends on a proxy that adds them.
        is_anonymous = tls is not None and tls.cert is None and token is None
        self.direct_routing = direct_routing and not is_anonymous
        if not isinstance(site, str | None):
            raise TypeError(f"site must be str, not {type(site).__name__}")
        if site and (len(site.encode()) > SITE_BYTES_MAX or re.search(r"[\x00-\x1f\x7f-\x9f]", site)):
            raise ValueError(f"site must have at most {SITE_BYTES_MAX} bytes, and no control characters")
        self.site = site or None
        try:
            self.cluster_id = None if cluster_id is None else str(uuid.UUID(cluster_id))
        except ValueError:
            raise ValueError(f"cluster_id must be a UUID, not {cluster_id!r}") from None


def check_timeout(what: str, seconds: float) -> float:
    if not 0 < seconds <= TIMEOUT_MAX:
        raise ValueError(f"{what} must be more than 0 and at most {TIMEOUT_MAX} seconds, not {seconds}")
    return seconds


def is_address(text: str) -> bool:
    """Whether the text is HOST:PORT, without a scheme."""
    match = _ENDPOINT.fullmatch(text)
    return match is not None and match[2] == text and 0 < int(match[3]) < 65536


def _address(endpoint: str, has_tls: bool) -> str:
    match = _ENDPOINT.fullmatch(endpoint.strip())
    if match is None or not 0 < int(match[3]) < 65536:
        raise ValueError(f"an endpoint must be HOST:PORT, not {endpoint!r}")
    if match[1] == "https" and not has_tls:
        raise ValueError(f"the endpoint {endpoint} needs tls=Tls(ca=...)")
    if match[1] == "http" and has_tls:
        raise ValueError(f"the endpoint {endpoint} is unencrypted, but tls is set")
    return match[2]


def _read_pem(tls: Tls) -> tuple[bytes | None, ...]:
    """Returns the contents of the files, in the order of `grpc.ssl_channel_credentials`."""
    if (tls.cert is None) != (tls.key is None):
        raise ValueError("Tls needs both cert and key, or neither")
    paths = (tls.ca, tls.key, tls.cert)
    contents = tuple(None if path is None else Path(path).read_bytes() for path in paths)
    for path, content in zip(paths, contents, strict=True):
        if content is not None and b"-----BEGIN " not in content:
            raise ValueError(f"{path} is not a PEM file")
    return contents
