"""Keeps other sites from using the node through a browser on a machine that reaches it.

A site can send requests to any address, which then name it as their `Origin`. It can also let its own name lead to the
node (DNS rebinding), and is then the `Host`. Programs use names too, such as that of a container or a proxy, so `Host`
counts only in the requests of browsers.
"""

from ipaddress import ip_address
from urllib.parse import urlsplit

from trio_extreme.net.http import Request


def is_from_another_site(request: Request, own_name: str) -> bool:
    """Return whether a browser may have sent this request for another site. The node listens at `own_name`."""
    if not _is_from_a_browser(request):
        return False
    host = request.header("host") or ""
    is_own_origin = request.header("origin") in (None, f"http://{host}", f"https://{host}")
    return not (is_own_origin and _cannot_be_rebound(host, own_name))


def _is_from_a_browser(request: Request) -> bool:
    """Browsers send `Origin` with everything but GET and HEAD, and a site cannot prevent that."""
    if any(request.header(name) is not None for name in ("origin", "referer", "sec-fetch-site")):
        return True
    # PowerShell calls itself Mozilla too, but names no language.
    is_mozilla = (request.header("user-agent") or "").startswith("Mozilla/")
    return is_mozilla and request.header("accept-language") is not None


def _cannot_be_rebound(host: str, own_name: str) -> bool:
    try:
        name = urlsplit(f"//{host}").hostname or ""
        if name not in ("localhost", own_name.lower()) and not name.endswith(".localhost"):
            ip_address(name)
    except ValueError:
        return False
    return True
