"""TLS contexts for the files that a URL or the environment names, made anew when those files change.

Tools such as cert-manager replace the files of a running program. A context cannot forget a CA, so it is not reloaded
but replaced. The settings keep the first context, which stands for all later ones.

A context does not reveal its client certificate, its ciphers or all of its CAs. So the program's calls on the first
context are recorded, and repeated on each later one.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from hashlib import sha256
from os import fsdecode
from pathlib import Path
from tempfile import TemporaryDirectory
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

_ADDING_METHODS = {
    "load_cert_chain": ("certfile", "keyfile", "password"),
    "load_verify_locations": ("cafile", "capath", "cadata"),
    "load_default_certs": (),
    "set_default_verify_paths": (),
    "set_ciphers": (),
    "set_ecdh_curve": (),
}
"""The methods of a client's context whose effect cannot be read back, with the parameters of those that read files."""

_FILE_PARAMETERS = ("certfile", "keyfile", "cafile")

_NO_PASSWORD = b""
"""Without a password, OpenSSL would ask for that of an encrypted key at the terminal, and block all tasks."""


class _Call:
    """A call of one of the `_ADDING_METHODS`. It keeps the content of its files, which may be temporary."""

    def __init__(self, name: str, args: tuple[Any, ...], options: dict[str, Any], watched: list[Path | None]) -> None:
        self.name = name
        self._args = args
        self._options = dict(options)
        self._contents: dict[str, bytes | None] = {}
        for parameter in _FILE_PARAMETERS:
            if options.get(parameter) is not None:
                path = Path(fsdecode(options[parameter])).absolute()
                self._options[parameter] = path
                # The files of the settings are meant to change, even if the program has named them too.
                if path not in watched:
                    self._contents[parameter] = _read(path)
        if name == "load_cert_chain" and options.get("password") is None:
            self._options["password"] = _NO_PASSWORD

    def repeat(self, context: ssl.SSLContext) -> None:
        options = dict(self._options)
        with ExitStack() as stack:
            for parameter, content in self._contents.items():
                if content is None:
                    msg = f"{str(options[parameter])!r}, which the program has loaded, cannot be read a second time"
                    raise OSError(msg)
                if _read(options[parameter]) != content:
                    # Python loads keys only from files. Only the current user can open this directory.
                    options[parameter] = Path(stack.enter_context(TemporaryDirectory()), parameter)
                    options[parameter].write_bytes(content)
            getattr(context, self.name)(*self._args, **options)


class _Files:
    """The files of one context, and its latest replacement."""

    def __init__(self, ca_file: str | None, cert_file: str | None, key_file: str | None) -> None:
        # Absolute, because the program may change its directory. Not resolved, because Kubernetes replaces a link.
        self.paths = [Path(name).absolute() if name else None for name in (ca_file, cert_file, key_file)]
        self.digests = self.read_digests()
        self.replacement: ssl.SSLContext | None = None
        #: The program's calls on the first context, in order.
        self.calls: list[_Call] = []

    def read_digests(self) -> list[bytes | None]:
        return [_digest(path) for path in self.paths]

    def call(self, name: str, method: Callable[..., object], *args: Any, **options: Any) -> object:
        """Call a method of the first context for the program."""
        parameters = _ADDING_METHODS[name]
        options = dict(**dict(zip(parameters, args, strict=False)), **options)
        args = args[len(parameters) :]
        if callable(password := options.get("password")):
            # It may ask a person, who should be asked only once.
            options["password"] = cache(password)
        result = method(*args, **options)
        self.calls.append(_Call(name, args, options, self.paths))
        if self.replacement is not None:
            # The next connection gets a new replacement, which includes this call.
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
            files.replacement = _load_again(files)
        except (OSError, ValueError) as error:
            logger.warning(
                "the TLS files %s have changed, but cannot be loaded (%s); their previous content is used until they "
                "change again",
                ", ".join(repr(str(path)) for path in files.paths if path),
                error,
            )
    if files.replacement is None:
        return context
    for name in _KEPT_OPTIONS:
        if getattr(files.replacement, name) != getattr(context, name):
            setattr(files.replacement, name, getattr(context, name))
    return files.replacement


def ca_file_of(context: ssl.SSLContext) -> Path | None:
    """Return the CA file that `load_context` got for this context, if any."""
    files = _files.get(context)
    return None if files is None else files.paths[0]


def _load_again(files: _Files) -> ssl.SSLContext:
    ca, cert, key = files.paths
    context = ssl.create_default_context(cafile=ca)
    # A context keeps one certificate for each type of key, so it could prefer this one to that of the program.
    if cert is not None and all(call.name != "load_cert_chain" for call in files.calls):
        context.load_cert_chain(cert, key, password=_NO_PASSWORD)
    for call in files.calls:
        call.repeat(context)
    return context


def _digest(path: Path | None) -> bytes | None:
    content = None if path is None else _read(path)
    return None if content is None else sha256(content).digest()


def _read(path: Path) -> bytes | None:
    """Return None for a file that is missing, and for a pipe, which can be read only once."""
    try:
        return path.read_bytes() if path.is_file() else None
    except OSError:
        return None
