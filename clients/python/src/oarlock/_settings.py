"""Reads endpoints and credentials from arguments, or else from the CLI's environment variables.

Editors, shells and CI systems add invisible byte order marks, line endings, spaces and quotes. They
are stripped here in the same way as in the CLI.
"""

from __future__ import annotations

import codecs
import ipaddress
import os
import re
import ssl
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Union

from . import _pem
from ._errors import SettingsError

DEFAULT_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420"
_ACCESS_TOKEN = re.compile("oarkey1-[0-9A-Za-z-]*")
_TRUE = ("true", "1", "yes", "on", "t", "y")
_FALSE = ("", "n", "no", "f", "false", "off", "0")

PathLike = Union[str, "os.PathLike[str]"]


@dataclass(frozen=True)
class Endpoint:
    """The address of a node."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True)
class Source:
    """The inputs from which `Settings` are loaded. The files may change while a program runs."""

    endpoints: tuple[Endpoint, ...]
    #: A string that contains the access token. Ignored if `token_file` is set.
    token: str = field(repr=False)
    #: The argument, variable or file that supplied the token, for error messages.
    token_name: str
    token_file: str | None
    #: File paths, or inline PEM.
    ca: str | None = field(repr=False)
    cert: str | None = field(repr=False)
    key: str | None = field(repr=False)
    insecure: bool
    #: The value of `OARLOCK_INSECURE`.
    insecure_variable: str

    def read(self, last: Settings | None = None) -> Settings:
        """Loads the settings, or raises `SettingsError`. Returns `last` if no file has changed."""
        read_at = time.monotonic()
        contents = self._contents({} if last is None else last.contents)
        if last is not None and contents == last.contents:
            return last
        text = self.token if self.token_file is None else _plain(contents[self.token_file])
        token = _token(text, self.token_name)
        if token is None and last is not None and last.token is not None:
            # A file is briefly empty while it is being rewritten.
            return last
        if (
            token is not None
            and not self.insecure
            and self.insecure_variable not in (*_TRUE, *_FALSE)
        ):
            raise SettingsError(
                f"OARLOCK_INSECURE is true or false, not {self.insecure_variable!r}"
            )
        return Settings(
            source=self,
            contents=contents,
            endpoints=self.endpoints,
            token=token,
            insecure=self.insecure or self.insecure_variable in _TRUE,
            tls=self._tls(contents),
            read_at=read_at,
        )

    def _contents(self, before: Mapping[str, bytes]) -> dict[str, bytes]:
        """Reads the files. A pipe or a temporarily missing file keeps its previous content."""
        paths = {path for path in (self.token_file, self.ca, self.cert, self.key) if path}
        return {
            path: before[path] if path in before and not os.path.isfile(path) else _read(path)
            for path in paths
            if _pem.MARKER not in path
        }

    def _tls(self, contents: Mapping[str, bytes]) -> ssl.SSLContext | None:
        def text(given: str) -> _PemSource:
            return _shown(given), _plain(contents.get(given, given.encode()))

        chain = (text(self.cert), text(self.key)) if self.cert and self.key else None
        return None if self.ca is None else _tls(text(self.ca), chain)


@dataclass(frozen=True)
class Settings:
    """A snapshot of the endpoints and credentials that connections use."""

    source: Source = field(repr=False)
    contents: Mapping[str, bytes] = field(repr=False)
    endpoints: tuple[Endpoint, ...]
    token: str | None = field(repr=False)
    insecure: bool
    tls: ssl.SSLContext | None = field(repr=False, compare=False)
    read_at: float = field(repr=False, compare=False)

    @property
    def would_leak(self) -> bool:
        """Whether a connection to another host would expose the access token in plaintext."""
        return self.token is not None and self.tls is None and not self.insecure


def is_loopback(host: str) -> bool | None:
    """Returns whether `host` is a loopback address, or `None` if it is a host name."""
    try:
        address = ipaddress.ip_address(host.split("%")[0])
    except ValueError:
        return None
    mapped = getattr(address, "ipv4_mapped", None)
    return bool((mapped or address).is_loopback)


def clean(text: str) -> str:
    """Strips byte order marks, whitespace and one pair of quotes from around a value."""
    text = _trim(text)
    if len(text) >= 2 and text[0] == text[-1] and text[0] in "\"'":
        text = _trim(text[1:-1])
    return text


def _trim(text: str) -> str:
    while text != (shorter := text.strip().strip("\ufeff")):
        text = shorter
    return text


def read_settings(
    endpoints: str | Iterable[str] | None,
    token: str | None,
    ca: PathLike | None,
    cert: PathLike | None,
    key: PathLike | None,
    insecure: bool,
    variables: Mapping[str, str],
) -> Settings:
    """Loads the settings from arguments and environment variables, or raises `SettingsError`."""

    def chosen(argument: PathLike | None, name: str, variable: str) -> str | None:
        if argument is None:
            return clean(variables.get(variable, "")) or None
        if not isinstance(argument, (str, os.PathLike)):
            raise TypeError(f"{name} is a text, not {type(argument).__name__}")
        if text := clean(os.fspath(argument)):
            return text
        raise SettingsError(f"{name} is empty; leave it out to use {variable}")

    if endpoints is None:
        endpoints = clean(variables.get("OARLOCK_ENDPOINTS", "")) or DEFAULT_ENDPOINTS
    texts = _endpoint_texts(endpoints)
    ca, cert = chosen(ca, "ca", "OARLOCK_CA"), chosen(cert, "cert", "OARLOCK_CERT")
    key = chosen(key, "key", "OARLOCK_KEY")
    if (cert is None) != (key is None):
        raise SettingsError("a client certificate needs both: cert and key")
    over_tls = any(text.lower().startswith("https://") for text in texts)
    if ca is None and (over_tls or cert is not None):
        raise SettingsError("name the authority of the nodes' certificates: ca, or OARLOCK_CA")
    if token is not None and not isinstance(token, str):
        raise TypeError("token is a text")
    if token is not None and not clean(token):
        raise SettingsError("token is empty; leave it out to use OARLOCK_ACCESS_TOKEN")
    path = clean(variables.get("OARLOCK_TOKEN_FILE", "")) if token is None else ""
    name = "OARLOCK_ACCESS_TOKEN" if token is None else "token"
    source = Source(
        endpoints=tuple(dict.fromkeys(map(_endpoint, texts))),
        token=clean(variables.get("OARLOCK_ACCESS_TOKEN", "") if token is None else token),
        token_name=f"the file {path}" if path else name,
        token_file=path or None,
        ca=ca,
        cert=cert,
        key=key,
        insecure=insecure,
        insecure_variable=clean(variables.get("OARLOCK_INSECURE", "")).lower(),
    )
    return source.read()


def _endpoint_texts(endpoints: str | Iterable[str]) -> list[str]:
    given = [endpoints] if isinstance(endpoints, str) else list(endpoints)
    for one in given:
        if not isinstance(one, str):
            raise TypeError(f"an endpoint is a text such as 'host:7400', not {one!r}")
    # The whole list may be quoted, and so may each entry.
    texts = [part.strip("\ufeff\"'") for one in given for part in re.split(r"[,\s]", one)]
    texts = [text for text in texts if text]
    if not texts:
        raise SettingsError("endpoints is empty; name a node as host:port")
    return texts


def _endpoint(text: str) -> Endpoint:
    address = text
    shown = text.rpartition("@")[2]  # Omit a user name and password.
    for scheme in ("https://", "http://"):
        if address.lower().startswith(scheme):
            address = address[len(scheme) :]
    host, colon, port = address.rstrip("/").rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    whole = bool(colon and bare) and (":" not in bare or bare != host)
    if not whole or not (port.isascii() and port.isdigit() and 0 < int(port) < 65536):
        raise SettingsError(f"`{shown}` is no endpoint; write host:port, such as 127.0.0.1:7400")
    if any(mark in bare for mark in "/?#@"):
        raise SettingsError(f"`{shown}` is no endpoint; write host:port without a path or user")
    return Endpoint(bare, int(port))


def _token(text: str, name: str) -> str | None:
    if not clean(text):
        # An empty file is not an error: the cluster may not have any tokens yet.
        return None
    # A file may contain other lines, and any kind of quotes around the token.
    tokens = set(_ACCESS_TOKEN.findall(text)) or {clean(text)}
    token: str = tokens.pop()
    if tokens or not all("!" <= character <= "~" for character in token):
        raise SettingsError(f"{name} is not one access token: that is one word, `oarkey1-…`")
    return token


def _read(path: str) -> bytes:
    if _ACCESS_TOKEN.search(path):
        raise SettingsError(
            "OARLOCK_TOKEN_FILE names a file; put a token into OARLOCK_ACCESS_TOKEN"
        )
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise SettingsError(f"read {path}: {error.strerror or error}") from error


def _plain(data: bytes) -> str:
    """Decodes ASCII content from UTF-8 or UTF-16, which pads each character with a zero byte."""
    data = data.replace(b"\0", b"")
    for mark in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE):
        if data.startswith(mark):
            data = data[len(mark) :]
    return data.decode("utf-8", "replace")


#: The name to show in error messages, and the PEM content.
_PemSource = tuple[str, str]


def _tls(ca: _PemSource, chain: tuple[_PemSource, _PemSource] | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if not ssl.HAS_TLSv1_3:
        raise SettingsError(f"the nodes speak TLS 1.3, and this Python has {ssl.OPENSSL_VERSION}")
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_verify_locations(cadata=_pem.clean(ca[1]))
    except (ssl.SSLError, ValueError) as error:
        raise SettingsError(f"{ca[0]} holds no certificate in PEM") from error
    if chain is not None:
        cert, key = chain
        files = f"{cert[0]} and {key[0]}"
        try:
            _pem.load_chain(context, cert[1], key[1])
        except SettingsError as error:
            raise SettingsError(f"{files}: {error}") from None
        except (OSError, ValueError) as error:
            raise SettingsError(f"{files} are no certificate and key: {error}") from error
    return context


def _shown(given: str) -> str:
    """Returns the name of a PEM setting for error messages, which must not reveal inline PEM."""
    return "the text" if _pem.MARKER in given else given
