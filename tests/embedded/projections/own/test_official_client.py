"""The official Python client administers projections of one's own in the node."""

import sys

import kurrentdbclient as official
import pytest

from tests.embedded.projections.queries import handling
from trio_extreme.testing.threaded import serve_event_store


def test_the_methods_of_kurrentdbclient():
    def append():
        client.append_to_stream(
            "a", events=[official.NewEvent("placed", b"{}")], current_version=official.StreamState.ANY
        )
        server.wait_for_projections()

    def state():
        server.wait_for_projections()
        return client.get_projection_state("p").value["n"]

    with serve_event_store(projections=True) as server, official.KurrentDBClient(server.connection_string) as client:
        client.create_projection(
            name="p", query=handling("s.n++; linkTo('b', e)"), emit_enabled=True, track_emitted_streams=True
        )
        with pytest.raises(official.exceptions.KurrentDBClientError, match="Conflict"):
            client.create_projection(name="p", query=handling("s.n++"))
        append()
        assert (state(), len(client.get_stream("b"))) == (1, 1)
        client.update_projection("p", query=handling("s.n += 10"))
        append()
        assert state() == 11
        client.reset_projection("p")
        assert state() == 20
        client.abort_projection("p")
        assert client.get_projection_statistics("p").status == "Aborted/Stopped"
        client.enable_projection("p")
        client.restart_projections_subsystem()
        assert state() == 20
        for listed in (client.list_all_projection_statistics(), client.list_continuous_projection_statistics()):
            assert [(one.name, one.status) for one in listed][5:] == [("p", "Running")]
        client.disable_projection("p")
        client.delete_projection(
            "p", delete_emitted_streams=True, delete_state_stream=True, delete_checkpoint_stream=True
        )
        for gone in (lambda: client.get_projection_statistics("p"), lambda: client.get_stream("b")):
            with pytest.raises(official.exceptions.NotFoundError):
                gone()
    assert "quickjs" not in sys.modules


@pytest.mark.parametrize("version", ["23.10", pytest.param("26.1", marks=pytest.mark.long)])
def test_a_query_without_handlers_is_created_updated_and_deleted(version):
    with (
        serve_event_store(version=version, projections=True) as server,
        official.KurrentDBClient(server.connection_string) as client,
    ):
        client.create_projection(name="mine", query="fromStream('a').when({})")
        client.update_projection("mine", query="fromStream('b').when({})")
        assert client.get_projection_statistics("mine").position == "b: -1"
        client.disable_projection("mine")
        client.delete_projection("mine")
        assert "mine" not in [one.name for one in client.list_all_projection_statistics()]
