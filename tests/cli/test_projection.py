"""`trio-extreme projection` with projections of one's own."""

import codecs

import pytest

from tests.cli.shell import run
from trio_extreme import NewEvent

pytestmark = pytest.mark.node_options(version="23.10", projections=True)

QUERY = """// Zählt
fromStream('orders')
  .when({$init: () => ({n: 0}), $any: (s, e) => { s.n++; linkTo('seen', e); }})
  .transformBy(s => ({total: s.n}))
"""


def test_a_projection_is_created_updated_and_deleted(admin, server, tmp_path):
    file = tmp_path / "count.js"
    file.write_bytes(codecs.BOM_UTF8 + QUERY.replace("\n", "\r\n").encode())
    server.append("orders", NewEvent("placed", b"1"), NewEvent("placed", b"2"))
    created = admin("projection create count --emit --track-emitted-streams", str(file))
    assert created.json() == {"name": "count", "result": "created"}
    assert admin("projection result count").json() == {"name": "count", "partition": "", "result": {"total": 2}}
    admin("projection create count", str(file)).assert_fails(1, "there is a projection 'count' already")

    file.write_text(QUERY, "utf-16")
    assert admin("projection ensure count --emit", str(file)).json()["result"] == "unchanged"
    assert admin("projection update count -", stdin=QUERY.replace("n++", "n += 10")).json()["result"] == "updated"
    assert admin("projection ensure count --emit --reset -", stdin=QUERY.replace("n++", "n += 3")).code == 0
    assert admin("projection state count").json()["state"] == {"n": 6}
    admin("projection update count -", stdin="fromStream(").assert_fails(1, "SyntaxError")
    assert admin("projection update count", str(file)).code == 0

    assert admin("projection abort count").json()["result"] == "aborted"
    admin("projection delete count").assert_fails(2, "--yes")
    assert admin("projection delete count --emitted-streams --yes").json()["result"] == "deleted"
    admin("projection result count").assert_fails(1, "there is no projection 'count'")
    admin("read seen").assert_fails(1, "seen")


@pytest.mark.parametrize(
    ("content", "complaint"),
    [(None, "No such file"), (b" \r\n", "it is empty"), (b"// \xe4", "byte 3 is not valid"), (bytes(5 << 20), "4 MiB")],
    ids=["missing", "empty", "latin-1", "large"],
)
def test_an_unusable_file_is_a_usage_error(tmp_path, content, complaint):
    file = tmp_path / "query.js"
    if content is not None:
        file.write_bytes(content)
    run("projection create p", str(file)).assert_fails(2, complaint)


def test_tracking_needs_emit():
    run("projection create p - --track-emitted-streams", stdin=QUERY).assert_fails(2, "needs --emit")
