"""Starts nginx, haproxy and Traefik on loopback, with the configurations of docs/operations/proxies.md."""

import os
import re
import shutil
import signal
import socket
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from tests.support.reaper import tie_to_this_process
from tests.support.service_user import SERVICE

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/operations/proxies.md").read_text("utf-8")
NGINX, HAPROXY, TRAEFIK = re.findall(r"^```(?:nginx|none|yaml)\n(.*?)^```$", GUIDE, re.DOTALL | re.MULTILINE)
PATIENCE = 30


class RunningProxy:
    def __init__(self, process, port, reload_signal):
        self.port = port
        self.url = f"esdb://admin:changeit@127.0.0.1:{port}?tls=false"
        self.service_url = f"esdb://{SERVICE.login}:{SERVICE.password}@127.0.0.1:{port}?tls=false"
        self._process = process
        self._reload_signal = reload_signal

    def reload(self):
        self._process.send_signal(self._reload_signal)


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def find_program(name):
    path = shutil.which(name, path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
    assert path, f"these tests need the program {name}"
    return path


def run_nginx(folder, backend, *, listen="http2", extra=""):
    """Run nginx before the server on the port `backend`. `extra` are more directives for its `server` block."""
    port = free_port()
    server = NGINX.replace("listen 8080 http2;", f"listen 127.0.0.1:{port} {listen}; {extra}")
    server = server.replace("10.0.0.1:2113", f"127.0.0.1:{backend}")
    paths = "".join(f"{kind}_temp_path {folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    config = folder / "nginx.conf"
    config.write_text(f"daemon off; pid {folder}/pid; events {{}} http {{ access_log off; {paths} {server} }}")
    return _run([find_program("nginx"), "-e", "stderr", "-p", folder, "-c", config], port, signal.SIGHUP)


def haproxy_lines(row):
    """Return the lines of haproxy's configuration in this row of the guide's table."""
    (cell,) = re.findall(rf"^\| {row} \|(.*)$", GUIDE, re.MULTILINE)
    return re.findall("`(.*?)`", cell)


def run_haproxy(folder, backend, *, lines=()):
    """Run haproxy before the server on the port `backend`. Each of `lines` replaces the one with its first word."""
    port, text = free_port(), HAPROXY
    for line in lines:
        text, count = re.subn(rf"(?m)^    {line.split()[0]} .*$", f"    {line}", text)
        assert count == 1, line
    text = re.sub(r"bind :\d+", f"bind 127.0.0.1:{port}", text)
    text = re.sub(r"\w+\.pem", lambda name: str(folder / name[0]), text)
    config = folder / "haproxy.cfg"
    config.write_text(text.replace("10.0.0.1:2113", f"127.0.0.1:{backend}"))
    return _run([find_program("haproxy"), "-W", "-db", "-f", config], port, signal.SIGUSR2)


def run_traefik(folder, backend):
    program = shutil.which("traefik", path=f"{os.environ['PATH']}{os.pathsep}{ROOT / 'build/traefik/bin'}")
    if program is None:
        pytest.skip("Debian has no Traefik; with micromamba, `.ci/install-tools traefik` installs it")
    port, routes = free_port(), folder / "routes.yml"
    routes.write_text(TRAEFIK.replace("10.0.0.1:2113", f"127.0.0.1:{backend}"))
    options = [f"--entrypoints.grpc.address=127.0.0.1:{port}", f"--providers.file.filename={routes}"]
    # Otherwise it asks the internet for a newer version, and takes ten seconds to stop.
    options += ["--global.checknewversion=false", "--entrypoints.grpc.transport.lifecycle.gracetimeout=1s"]
    return _run([program, *options], port, signal.SIGHUP)


@asynccontextmanager
async def _run(command, port, reload_signal):
    process = await trio.lowlevel.open_process(command, stdin=subprocess.DEVNULL)
    tie_to_this_process(process)
    try:
        await wait_for_port(process, port)
        yield RunningProxy(process, port, reload_signal)
    finally:
        # They end their workers before they exit.
        process.terminate()
        with trio.fail_after(PATIENCE, shield=True):
            await process.wait()


async def wait_for_port(process, port):
    with trio.fail_after(PATIENCE):
        while not await _accepts(port):
            assert process.poll() is None, f"{process.args[0]} did not start"
            await trio.sleep(0.02)


async def _accepts(port):
    try:
        await (await trio.open_tcp_stream("127.0.0.1", port)).aclose()
    except OSError:
        return False
    return True
