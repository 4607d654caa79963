"""The addresses of clusters, and the responses of their nodes, for the tests of `Admin`."""

from tests.support.web_server import told
from trio_extreme import Settings
from trio_extreme.net.http import Response

HOSTS = "admin:changeit@127.0.0.1:2113,127.0.0.1:2114,127.0.0.1:2115"
ADDRESSES = {"4.1.1": f"eventstore+seeds://{HOSTS}", "26.1": f"esdb://{HOSTS}?tls=false"}
SEEDS = Settings(nodes=["a", "b"], tls=False, username="admin", password="changeit")
READY = told({"state": "follower"})
REDIRECT = Response(307, (("location", "http://c:2113/"),))
