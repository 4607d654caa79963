"""TLS contexts for the files that a URL or the environment names, made anew when those files change.

Tools such as cert-manager replace the files of a running program. A context cannot forget a CA, so it is not reloaded
but replaced. The settings keep the first context, which stands for all later ones.

A context does not reveal its client certificate or all of its CAs, and their files may be gone. So if the program has
added anything to the first context, that context is kept, and the changed files are loaded into it.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

logger = logging.getLogger("trio_extreme.connection")

_KEPT_OPTIONS = (
    "check_hostname",
    "verify_mode",
    "verify_flags",
    "options",
    "minimum_version",
    "maximum_version",
    "hostname_checks_common_name",
    "post_handshake_auth",
    "keylog_filename",
)
"""The attributes that a new context takes over from the first, in an order in which they can be set."""

_ADDING_METHODS = (
    "load_cert_chain",
    "load_verify_locations",
    "load_default_certs",
    "set_default_verify_paths",
    "set_ciphers",
    "set_ecdh_curve",
)
"""The methods of a client's context whose effect cannot be read back."""


class _Files:
    """The files of one context, and its latest replacement."""

    def __init__(self, ca_file: str | None, cert_file: str | None, key_file: str | None) -> None:
        # Absolute, because the program may change its directory. Not resolved, because Kubernetes replaces a link.
        self.paths = [Path(name).absolute() if name else None for name in (ca_file, cert_file, key_file)]
        self.digests = self.read_digests()
        self.replacement: ssl.SSLContext | None = None
        #: The `_ADDING_METHODS` that the program has called on the first context.
        self.called: set[str] = set()

    def read_digests(self) -> list[bytes | None]:
        return [_digest(path) for path in self.paths]

    def call(self, name: str, method: Callable[..., object], *args: Any, **options: Any) -> object:
        """Call a method of the first context for the program."""
        result = method(*args, **options)
        self.called.add(name)
        if self.replacement is not None:
            # The first context is used again, and still has the first content of the files.
            self.replacement = None
            self.digests = []
        return result


_files: WeakKeyDictionary[ssl.SSLContext, _Files] = WeakKeyDictionary()


def load_context(ca_file: str | None, cert_file: str | None = None, key_file: str | None = None) -> ssl.SSLContext:
    """Return a client's context for these files. Raises `OSError` and `ValueError`."""
    # Before they are loaded, so that a change in between is noticed later.
    files = _Files(ca_file, cert_file, key_file)
    context = ssl.create_default_context(cafile=ca_file)
    if cert_file is not None:
        context.load_cert_chain(cert_file, key_file)
    for name in _ADDING_METHODS:
        setattr(context, name, partial(files.call, name, getattr(context, name)))
    _files[context] = files
    return context


def current_context(context: ssl.SSLContext) -> ssl.SSLContext:
    """Return the context for a new connection: this one, unless `load_context` made it and its files have changed."""
    files = _files.get(context)
    if files is None:
        return context
    if (digests := files.read_digests()) != files.digests:
        files.digests = digests
        try:
            # Also if it is not used: a failure to load would leave the first context without a key.
            renewed = _load_again(context, *files.paths)
            if files.called:
                _load_into(context, files)
            else:
                files.replacement = renewed
        except (OSError, ValueError) as error:
            logger.warning(
                "the TLS files %s have changed, but cannot be loaded (%s); their previous content is used until they "
                "change again",
                ", ".join(repr(str(path)) for path in files.paths if path),
                error,
            )
    return files.replacement or context


def ca_file_of(context: ssl.SSLContext) -> Path | None:
    """Return the CA file that `load_context` got for this context, if any."""
    files = _files.get(context)
    return None if files is None else files.paths[0]


def _load_again(first: ssl.SSLContext, ca: Path | None, cert: Path | None, key: Path | None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca)
    if cert is not None:
        # Without a password, OpenSSL would ask for that of an encrypted key at the terminal, and block all tasks.
        context.load_cert_chain(cert, key, password=b"")
    for name in _KEPT_OPTIONS:
        if getattr(context, name) != getattr(first, name):
            setattr(context, name, getattr(first, name))
    return context


def _load_into(context: ssl.SSLContext, files: _Files) -> None:
    ca, cert, key = files.paths
    # The methods of the class, because those of the object count as the program's calls.
    methods = type(context)
    if ca is not None:
        methods.load_verify_locations(context, cafile=ca)
    if cert is not None and "load_cert_chain" not in files.called:
        methods.load_cert_chain(context, cert, key, password=b"")


def _digest(path: Path | None) -> bytes | None:
    """Return None for a file that is missing, and for a pipe, which can be read only once."""
    try:
        return sha256(path.read_bytes()).digest() if path is not None and path.is_file() else None
    except OSError:
        return None
